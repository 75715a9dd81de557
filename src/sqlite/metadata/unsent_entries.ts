/** Records which pending entries are too new to have been sent by an earlier process. See docs/internals/repair.md. */
import type { Database } from "../../core/database_interface.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";

const UNSENT_KEY = "unsent";
const OLD_CHANGES_KEY = "old changes";

/** The end of a change log that has pending entries. The stamp finds the log again after a rename. */
export interface LogEnd {
  readonly table: string;
  readonly seq: number;
  readonly stamp: string;
}

/** States that `node` has sent no entry beyond `ends` in the given epoch of each shard, or before. Stored as JSON. */
export interface UnsentEntries {
  readonly node: string;
  readonly epochs: readonly number[];
  readonly ends: readonly LogEnd[];
  /** The data directory shows this only at the first start after a restore. */
  readonly isOlderCopy?: boolean;
}

/** Returns the ends of the entries that can have been sent up to these epochs, or undefined if that is unknown. */
export function readSentLimits(db: Database, node: string, epochs: readonly number[]): readonly LogEnd[] | undefined {
  if (epochs.every((epoch) => epoch === 0)) return [];
  return readUnsentEntries(db, node, epochs)?.ends;
}

/** Returns the record, unless it is another node's or precedes one of the epochs. */
export function readUnsentEntries(db: Database, node: string, epochs: readonly number[]): UnsentEntries | undefined {
  const stored: UnsentEntries | null = JSON.parse(readMetadata(db, UNSENT_KEY) ?? "null");
  const applies = stored?.node === node && epochs.every((epoch, shard) => epoch <= stored.epochs[shard]!);
  return applies ? stored : undefined;
}

export function writeUnsentEntries(db: Database, unsent: UnsentEntries): void {
  writeMetadata(db, UNSENT_KEY, JSON.stringify(unsent));
}

/** What was pending when a file was opened. No message of `node` up to `sequences` has a later change. Stored as JSON. */
export interface OldChanges extends Omit<UnsentEntries, "epochs"> {
  readonly sequences: readonly number[];
  readonly gapEnds: readonly (readonly [id: string, end: string | null | undefined])[];
  readonly isOlderCopy: boolean;
}

export function readOldChanges(db: Database): OldChanges | null {
  return JSON.parse(readMetadata(db, OLD_CHANGES_KEY) ?? "null");
}

export function writeOldChanges(db: Database, changes: OldChanges | null): void {
  writeMetadata(db, OLD_CHANGES_KEY, JSON.stringify(changes));
}
