/** Parses times on the command line, and warns if a backup does not reach the requested time. */
import { invalidOptionError } from "../../core/errors.ts";
import { parseDuration } from "../../config/value_parsers.ts";

/** A date with an optional time and offset, in the formats that `date`, SQLite and Marmot print. */
const TIME = /^(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d)(:\d\d)?(?:[.,](\d+))?(?: ?(Z|[+-]\d\d(?::?\d\d)?))?)?$/i;
/** A write reaches the store within seconds, but an idle cluster takes this long to record that there was none. */
const MAX_ARCHIVE_DELAY_MS = 400_000;
/** Marmot prints times from the broker's clock, which may be ahead of the local clock by this much. */
const MAX_CLOCK_SKEW_MS = 60_000;

/**
 * Parses a time into milliseconds since the Unix epoch.
 * @param flag the flag's name, for error messages
 * @param text a time such as 2026-01-31T12:00 (UTC unless it has an offset), or an age such as 90s, 15m, 2h or 3d
 * @throws MarmotError (usage)
 */
export function parseTimeArgument(flag: string, text: string, now: number = Date.now()): number {
  const invalid = (reason: string) => invalidOptionError(`${flag} ${text}`, reason);
  if (/^\d+[smhd]$/.test(text)) return Math.max(0, now - parseDuration(text)!);
  const [, day, minute = "00:00", second = ":00", fraction = "0", zone = "Z"] = TIME.exec(text) ?? [];
  if (day === undefined) throw invalid("it must be a time such as 2026-01-31T12:00 or an age such as 2h");
  const local = Date.parse(`${day}T${minute}${second}.${fraction.slice(0, 3).padEnd(3, "0")}Z`);
  // Date.parse accepts February 30 and returns a day in March.
  const isValidDate = Number.isFinite(local) && new Date(local).toISOString().startsWith(`${day}T${minute}`);
  const time = local - parseUtcOffset(zone);
  if (!isValidDate || !Number.isFinite(time)) throw invalid("the date, time or offset is out of range");
  if (time <= now + MAX_CLOCK_SKEW_MS) return Math.max(0, time);
  const currentTime = new Date(now).toISOString().slice(0, 16);
  throw invalid(
    `it is in the future. The current time is ${currentTime} UTC. Times are in UTC unless they have an offset such as +02:00`,
  );
}

/** Parses Z, +02, +0200 or +02:00 into milliseconds. Returns NaN if the offset is out of range. */
function parseUtcOffset(zone: string): number {
  const [, sign, hours = "0", minutes = "0"] = /^([+-])(\d\d):?(\d\d)?$/.exec(zone) ?? [];
  const size = Number(hours) < 24 && Number(minutes) < 60 ? (Number(hours) * 60 + Number(minutes)) * 60_000 : NaN;
  return sign === "-" ? -size : size;
}

/**
 * Returns a warning if the backup ends before the requested time, and undefined otherwise.
 * @param at the requested time, in milliseconds since the Unix epoch
 * @param until the ISO 8601 time up to which the backup is complete, or undefined if it covers the request
 */
export function describeMissingPeriod(at: number, until: string | undefined): string | undefined {
  const now = Date.now();
  const wanted = Math.min(at, now);
  if (until === undefined || Date.parse(until) >= wanted) return undefined;
  const time = new Date(wanted).toISOString();
  const advice = wanted > now - MAX_ARCHIVE_DELAY_MS
    ? "Recent changes may still be uploading; restore again in a few minutes"
    : "If a node is still running, start it with --store to archive the changes left in the streams, then restore again";
  return `the store has no changes between ${until} and ${time}. Any writes in that period are NOT in the restored ` +
    `database. ${advice}`;
}
