/** What comparing tables asks of the node that it is a part of. */
import type { Gap } from "../../sqlite/metadata/capture_gaps.ts";
import type { OpenQuestion } from "../../sqlite/metadata/repair_requests.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";
import type { KeyRange } from "../../sqlite/catalog/table_reader.ts";
import type { MessageKind, SqlValue, TableShape } from "../../wire/change.ts";

/** Tables are not as install left them: comparing them begins anew after the next one. */
export class SchemaChangedError extends Error {}

/** Runs what makes one transaction where it is in nobody's way. Throws BusyError while it can't. */
export type Between = <T>(action: () => T) => T;

/** A table here that fits the shape of another node's. */
export interface ComparedTable {
  readonly table: Table;
  /** for each column of the shape the place of its value in a row here */
  readonly columns: readonly number[];
}

/** … whose changes may wait: these are the rows that they speak of, by name. */
export interface KnownTable extends ComparedTable {
  readonly waiting: ReadonlyMap<string, { readonly key: readonly SqlValue[]; readonly isDeleted: boolean }>;
}

export interface ComparisonMessage {
  readonly kind: Exclude<MessageKind, "changes">;
  readonly frame: Uint8Array;
  readonly base: number;
}

/** A table, read from its beginning. */
export interface RowSource {
  readonly table: Table;
  /** the next rows, `limit` at most, by the table's columns; none at the end */
  next(limit: number): SqlValue[][];
}

export interface Surroundings {
  now(): number;
  /** 16 hex digits */
  newId(): string;
  readonly nodeId: string;
  /** of tables that are captured */
  gaps(): readonly Gap[];
  /** ids of other nodes that have ever published on a shard */
  others(shard: number): readonly string[];
  /** do all of them ask about a table themselves? Then none knows what the stream says of it */
  isAskedByOthers(shard: number, table: string): boolean;
  /** undefined when the table is not captured, or its changes wait */
  shapeOf(table: string): TableShape | undefined;
  /** what a table was called before, the last name first */
  formerNames(table: string): readonly string[];
  /** undefined while changes of that shape must wait here */
  tableOf(shape: TableShape): ComparedTable | undefined;
  /** also where changes wait, once it is known what they say */
  knownTable(shape: TableShape): KnownTable | undefined;
  reader(table: Table): RowSource;
  shardOf(table: string, key: readonly SqlValue[]): number;
  /** the newest number that was given in a table's change log */
  newest(table: string): number;
  /** that of the oldest entry that is pending in it; 0 if none is */
  oldestPending(table: string): number;
  /** were all entries up to a number sent to a shard, and nothing else by halves? */
  hasSent(shard: number, table: string, seq: number): boolean;
  /** the rows of these keys that no pending entry speaks of, as they are at one moment; undefined for one that is not there */
  rowsOf(
    table: string,
    keys: readonly (readonly SqlValue[])[],
  ): readonly (readonly SqlValue[] | undefined | "pending")[];
  question(shard: number, id: string): OpenQuestion | undefined;
  isSpoken(question: OpenQuestion, row: string): boolean;
  /** of the publisher: what was sent comes back while it stays the same */
  epoch(shard: number): number | undefined;
  send(shard: number, message: ComparisonMessage): void;

  /** folded names of all tables that are captured */
  tables(): readonly string[];
  /** on which shards a table has its rows */
  shardsOf(table: string): readonly number[];
  /** Reads in one snapshot; `next` gives rows in the order of their keys, `limit` at most, and none at the end. */
  readPiece(table: Table, range: KeyRange, read: (next: (limit: number) => SqlValue[][]) => void): void;
  /** the key so many rows behind another one, or the table's beginning; undefined if there are fewer */
  keyBehind(table: Table, from: { after: readonly SqlValue[] | undefined; count: number }): SqlValue[] | undefined;
  /** Sends what nodes say of pieces; `hasSent` tells when. */
  sendNote(shard: number, frame: Uint8Array): void;
  /** Publishes rows, as they are now, like changes of the application; those that are not there as deleted. */
  publishRows(table: Table, keys: readonly (readonly SqlValue[])[], between: Between): void;
}
