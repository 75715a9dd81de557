/** Determines from the round trips of their routes whether the brokers are in different regions. */

/** The round trips in milliseconds from one broker to the others, by their names. */
export type RoundTrips = ReadonlyMap<string, number>;

/** Brokers with a shorter round trip are in one region. */
const MIN_DISTANT_MS = 15;
/** A broker measures its routes every five seconds, and a busy machine can delay any one measurement. */
const DISTANT_SAMPLES = 4;
const MS_PER_UNIT: Readonly<Record<string, number>> = { ns: 1e-6, µs: 1e-3, ms: 1, s: 1_000 };

/** Returns the shortest round trip to each broker. A route has none before its first measurement. */
export function parseRoundTrips(
  routes: readonly { readonly remote_name: string; readonly rtt?: string | undefined }[],
): RoundTrips {
  const roundTrips = new Map<string, number>();
  for (const { remote_name: name, rtt = "" } of routes) {
    const [, value, unit] = /^([\d.]+)([nµm]?s)$/.exec(rtt) ?? [];
    if (unit === undefined) continue;
    roundTrips.set(name, Math.min(Number(value) * MS_PER_UNIT[unit]!, roundTrips.get(name) ?? Infinity));
  }
  return roundTrips;
}

export class RegionDetector {
  private distantSamples = 0;

  /** True if another broker is far from this one. */
  get spansRegions(): boolean {
    return this.distantSamples >= DISTANT_SAMPLES;
  }

  record(roundTrips: RoundTrips): void {
    this.distantSamples = roundTrips.values().some(isDistant) ? this.distantSamples + 1 : 0;
  }
}

export function isDistant(roundTripMs: number): boolean {
  return roundTripMs >= MIN_DISTANT_MS;
}
