/** Times as people give them to a command. */
import { EXIT, MarmotError } from "../../core/errors.ts";

/** As `date` and SQLite write it, and as Marmot prints it: a day, its time, and the zone */
const TIME = /^(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d)(:\d\d)?(?:[.,](\d+))?(?: ?(Z|[+-]\d\d(?::?\d\d)?))?)?$/i;
const UNITS_MS: Readonly<Record<string, number>> = { s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 };
/** What is written comes into the store some seconds later, or half a minute where another node has to begin with it, ms */
const UNDER_WAY_MS = 120_000;
/** Times that Marmot prints are those of the broker, whose clock may be ahead by this, ms */
const CLOCKS_MS = 60_000;

/**
 * @param flag that it was given with
 * @param text a time such as 2026-01-31T12:00, in UTC unless it names a zone, or how long ago: 90s, 15m, 2h, 3d
 * @param now ms since 1970
 * @returns ms since 1970
 * @throws MarmotError (usage)
 */
export function timeOf(flag: string, text: string, now: number = Date.now()): number {
  const cannot = (state: string) => new MarmotError(`Cannot use ${flag} ${text}: ${state}.`, EXIT.usage);
  const [, count, unit] = /^(\d+)([smhd])$/.exec(text) ?? [];
  if (unit !== undefined) return Math.max(0, now - Number(count) * UNITS_MS[unit]!);
  const [, day, minute = "00:00", second = ":00", fraction = "0", zone = "Z"] = TIME.exec(text) ?? [];
  if (day === undefined) throw cannot("it is neither a time, such as 2026-01-31T12:00, nor how long ago, such as 2h");
  const local = Date.parse(`${day}T${minute}${second}.${fraction.slice(0, 3).padEnd(3, "0")}Z`);
  // JavaScript takes the 30th of February for a day in March
  const isThere = Number.isFinite(local) && new Date(local).toISOString().startsWith(`${day}T${minute}`);
  const time = local - offsetOf(zone);
  if (!isThere || !Number.isFinite(time)) throw cannot("there is no such time");
  if (time <= now + CLOCKS_MS) return Math.max(0, time);
  const said = new Date(now).toISOString().slice(0, 16);
  throw cannot(`that is in the future. It is ${said} in UTC, which counts unless the time names a zone, as in +02:00`);
}

/** @param zone Z, +02, +0200 or +02:00. @returns ms; NaN for one that can't be */
function offsetOf(zone: string): number {
  const [, sign, hours = "0", minutes = "0"] = /^([+-])(\d\d):?(\d\d)?$/.exec(zone) ?? [];
  const size = Number(hours) < 24 && Number(minutes) < 60 ? (Number(hours) * 60 + Number(minutes)) * 60_000 : NaN;
  return sign === "-" ? -size : size;
}

/**
 * @param at the time that was asked for, ms since 1970
 * @param until ISO 8601: the store has all that was written until then; undefined where it has all that was asked for
 * @returns what to say where the store does not reach to that time
 */
export function missingUntil(at: number, until: string | undefined): string | undefined {
  const now = Date.now();
  const wanted = Math.min(at, now);
  if (until === undefined || Date.parse(until) >= wanted) return undefined;
  const time = new Date(wanted).toISOString();
  const advice = wanted > now - UNDER_WAY_MS
    ? "It may be on its way: restore once more in a minute"
    : "If a node still runs, start it with --store: it adds what the streams still have. Then restore once more";
  return `the store has nothing that was written between ${until} and ${time}. If something was, it is NOT in the restored ` +
    `database. ${advice}`;
}
