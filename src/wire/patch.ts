/**
 * Defines patches, which describe the columns that an update changes, and the order of values under `--max`.
 *
 * A patch has one character per column of its table's shape. It is a string so that it can serve as a cache key.
 */
import { Buffer } from "node:buffer";
import type { ByteReader, ByteWriter } from "./bytes.ts";
import { type Change, SqlText, type SqlValue } from "./change.ts";

/** The column keeps its value. */
export const KEEP = ".";
/** The column takes the update's value. */
export const ASSIGN = "=";
/** The column takes the update's value only if that is larger. */
export const RAISE = ">";
/** The column keeps its value, which the message omits. This action occurs only in encoded patches. */
const OMIT = "?";

/** Messages encode an action as its index in this string. */
const ACTIONS = KEEP + ASSIGN + RAISE + OMIT;
const ACTIONS_PER_BYTE = 4;

/** Writes a patch with two bits per column, from the low bits up. Throws RangeError if it is invalid. */
export function writePatch(writer: ByteWriter, patch: string): void {
  for (let offset = 0; offset < patch.length; offset += ACTIONS_PER_BYTE) {
    let byte = 0;
    for (let i = 0; i < ACTIONS_PER_BYTE && offset + i < patch.length; i++) {
      const code = ACTIONS.indexOf(patch[offset + i]!);
      if (code < 0) throw new RangeError(`Cannot encode the patch ${patch}: unknown action`);
      byte |= code << 2 * i;
    }
    writer.byte(byte);
  }
}

/** Returns the patch to encode for a change that omits values. */
export function markOmitted(patch: string, omitted: readonly number[]): string {
  return Array.from(patch, (action, index) => omitted.includes(index) ? OMIT : action).join("");
}

export function readPatch(reader: ByteReader, columns: number): Pick<Change, "patch" | "omitted"> {
  const bytes = reader.raw(Math.ceil(columns / ACTIONS_PER_BYTE));
  let patch = "";
  for (let column = 0; column < columns; column++) {
    patch += ACTIONS[bytes[column >> 2]! >> 2 * (column & 3) & 3];
  }
  if (!patch.includes(OMIT)) return { patch };
  const omitted = [...patch].flatMap((action, index) => action === OMIT ? [index] : []);
  return { patch: patch.replaceAll(OMIT, KEEP), omitted };
}

/**
 * Returns the indexes of the values of at least `minBytes` that a patch leaves unchanged. A patch that changes nothing
 * has none, because applications use it to send a row again.
 */
export function findLargeUnchanged({ patch, values }: Change, minBytes: number): number[] | undefined {
  if (patch === undefined) return undefined;
  let large: number[] | undefined;
  for (let index = 0; index < values.length; index++) {
    const value = values[index]!;
    const isLarge = typeof value === "object" && value !== null && toBytes(value).length >= minBytes;
    if (isLarge && patch[index] === KEEP) (large ??= []).push(index);
  }
  return large !== undefined && (patch.includes(ASSIGN) || patch.includes(RAISE)) ? large : undefined;
}

/** Returns the rank of a value's type in SQLite's sort order: NULL, numbers, text, blobs. */
export function rankType(value: SqlValue): number {
  if (value === null) return 0;
  if (value instanceof SqlText) return 2;
  return value instanceof Uint8Array ? 3 : 1;
}

/**
 * Returns true if `a` sorts after `b` under the BINARY collation. Equal numbers are ordered too (0, then -0.0, then
 * 0.0), so that the largest of several values does not depend on the order in which they arrive.
 */
export function isLarger(a: SqlValue, b: SqlValue): boolean {
  if (a === null || b === null || rankType(a) !== rankType(b)) return rankType(a) > rankType(b);
  if (typeof a === "object" || typeof b === "object") return Buffer.compare(toBytes(a), toBytes(b)) > 0;
  if (a > b || a < b) return a > b;
  return typeof a === "number" && (typeof b === "bigint" || Object.is(a, 0) && Object.is(b, -0));
}

function toBytes(value: SqlValue): Uint8Array {
  return value instanceof SqlText ? value.bytes : value as Uint8Array;
}

export function larger(a: SqlValue, b: SqlValue): SqlValue {
  return isLarger(b, a) ? b : a;
}

/** The combined effect of patches on a column. If `isRaised`, a larger existing value stays. */
export interface PatchedColumn {
  readonly value: SqlValue;
  readonly isRaised: boolean;
}

/** The effect of a row's patches, by column index. */
export type PatchedColumns = ReadonlyMap<number, PatchedColumn>;

/** Returns the effect of two consecutive patches on one column. */
export function composePatches(older: PatchedColumn | undefined, newer: PatchedColumn): PatchedColumn {
  if (older === undefined || !newer.isRaised) return newer;
  return { value: larger(older.value, newer.value), isRaised: older.isRaised };
}

/** Returns the effect of two consecutive series of patches on one row. */
export function composeColumns(
  older: PatchedColumns | undefined,
  newer: PatchedColumns | undefined,
): PatchedColumns | undefined {
  if (newer === undefined || older === undefined) return newer ?? older;
  const composed = [...newer].map(([column, patch]) => [column, composePatches(older.get(column), patch)] as const);
  return new Map([...older, ...composed]);
}
