/** Marks entries that Marmot has logged in the low bits of their stamps, which survive messages and rollbacks. */
import type { Database } from "../../core/database_interface.ts";
import { id } from "../driver/quote.ts";
import { logName } from "./triggers.ts";

const MASK = 0xfffffffn;
const MARKS = {
  /** The entry pays a debt. */
  payment: 0x9e3779bn,
  /** The entry repeats other nodes' values, which an earlier entry overwrites. */
  merge: 0x7f4a7c1n,
  /** The same after an image's patch. Such an entry also has what the application has written in place. */
  patch: 0x5bd1e99n,
};

type StampMark = keyof typeof MARKS;

export function addMark(stamp: bigint, mark: StampMark): bigint {
  return stamp & ~MASK | MARKS[mark];
}

export function hasMark({ stamp }: { readonly stamp: bigint }, mark: StampMark): boolean {
  return stamp === addMark(stamp, mark);
}

export function hasCorrectionMark(entry: { readonly stamp: bigint }): boolean {
  return hasMark(entry, "merge") || hasMark(entry, "patch");
}

export function hasMarkSql(mark: StampMark): string {
  return `stamp & ${MASK} = ${MARKS[mark]}`;
}

/** Marks a table's entries after `after`. */
export function markEntries(db: Database, table: string, after: number, mark: StampMark): void {
  db.exec(`UPDATE ${id(logName(table))} SET stamp = stamp & ~${MASK} | ${MARKS[mark]} WHERE seq > ${after}`);
}
