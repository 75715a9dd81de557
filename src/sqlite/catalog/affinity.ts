/** Determines and compares column affinities. See section 3.1 of https://www.sqlite.org/datatype3.html. */
import { NO_AFFINITY } from "../../wire/change.ts";

const TYPE_BY_AFFINITY: Readonly<Record<string, string>> = {
  [NO_AFFINITY]: "BLOB",
  T: "TEXT",
  N: "NUMERIC",
  R: "REAL",
};

/**
 * Returns the affinity of a declared type as a letter from AFFINITIES. INTEGER is treated as NUMERIC, because they
 * differ only in CAST expressions.
 * @param strict True for a STRICT table, where ANY stores values unchanged. In other tables ANY is NUMERIC.
 */
export function determineAffinity(type: string, strict: boolean): string {
  if (/INT/i.test(type)) return "N";
  if (/CHAR|CLOB|TEXT/i.test(type)) return "T";
  if (/BLOB/i.test(type) || type === "" || (strict && /^ANY$/i.test(type))) return NO_AFFINITY;
  return /REAL|FLOA|DOUB/i.test(type) ? "R" : "N";
}

/** Returns a column type that has the given affinity. */
export function typeForAffinity(affinity: string): string {
  return TYPE_BY_AFFINITY[affinity]!;
}

/**
 * Returns true if a local column has gone through the same type changes as the origin's column. A node that is ahead of
 * the origin can convert a value now, as the origin's migration will later. A node that is behind must not store the
 * value under its older type.
 *
 * If neither history is a prefix of the other, because a node joined later or was offline between two migrations, it is
 * enough that the local column has had the origin's current affinity.
 * @param origin The column's affinities at the origin in chronological order, or an empty string if they are unknown.
 * @param local The column's affinities on this node in chronological order.
 */
export function hasReachedAffinity(origin: string, local: string): boolean {
  if (local.startsWith(origin)) return true;
  if (origin.startsWith(local) && origin.length === local.length + 1) return false;
  return local.includes(origin.at(-1)!);
}
