/**
 * Keeps all leaders of an unsharded cluster on one broker, so that the loss of any other causes no election. Streams
 * follow the metadata leader, which follows the write lease once that has settled on a node. Across
 * regions, it also follows the visitors' writes; see write_demand.ts.
 */
import type { Pulse } from "../../wire/lease_pulse.ts";
import type { ClusterView, LeaderTransfer } from "./cluster_view.ts";

/** A message on this subject keeps all monitors from moving leaders for HOLD_MS. */
export const HOLD_LEADERS_SUBJECT = "_INBOX.marmot-hold-leaders";
export const HOLD_MS = 30_000;
/** The lease has settled once only one node has held it for this long, and for this many pulses. */
const SETTLED = { ms: 60_000, pulses: 30 };

/** Shards exist to spread the load, so their leaders are balanced instead. */
export function isSharded({ streams }: ClusterView): boolean {
  return streams.some(({ name }) => name.endsWith("-2"));
}

/** Returns false during an election, and while a broker is missing, because it may be in the middle of a replacement. */
export function mayGather({ size, running, streams }: ClusterView): boolean {
  return running.length >= size && streams.every(({ leader }) => leader !== undefined);
}

/** Returns the transfers to `home` that are possible now. A replica that lags could not win its election. */
export function listGatheringTransfers({ streams }: ClusterView, home: string): LeaderTransfer[] {
  return streams.filter(({ leader, replicas }) => leader !== home && replicas[home] === "current")
    .map(({ name }) => ({ stream: name, to: home }));
}

/** Finds the broker on whose machine the write lease stays. */
export class LeaseResidence {
  #stay: { readonly server: string | undefined; readonly since: number; until: number; pulses: number } | undefined;

  record({ server, isHolder }: Pulse, now: number): void {
    if (!isHolder) return;
    if (this.#stay === undefined || this.#stay.server !== server) {
      this.#stay = { server, since: now, until: now, pulses: 0 };
    }
    this.#stay.until = now;
    this.#stay.pulses++;
  }

  /** Returns that broker if the lease has settled. The count then starts again, which spaces out failing transfers. */
  takeServer(now: number): string | undefined {
    const stay = this.#stay;
    if (stay === undefined || stay.until - stay.since < SETTLED.ms || stay.pulses < SETTLED.pulses) return undefined;
    this.#stay = undefined;
    return now - stay.until < SETTLED.ms ? stay.server : undefined;
  }
}
