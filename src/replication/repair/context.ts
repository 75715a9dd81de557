/** Defines the operations that gap repair and verification need from the local node. */
import type { CaptureGap } from "../../sqlite/metadata/capture_gaps.ts";
import type { OpenRepairRequest } from "../../sqlite/metadata/repair_requests.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";
import type { KeyRange } from "../../sqlite/catalog/table_reader.ts";
import type { MessageKind, SqlValue, TableShape } from "../../wire/change.ts";

/** The schema has changed since capture was last installed. Comparisons restart after the next installation. */
export class SchemaChangedError extends Error {}

/** Runs one write transaction between the application's transactions. Throws BusyError if it cannot run yet. */
export type CommitWindowRunner = <T>(action: () => T) => T;

/** A local table that is compatible with a table shape from another node. */
export interface ComparedTable {
  readonly table: Table;
  /** For each column of the shape, the index of its value in a local row. */
  readonly columns: readonly number[];
}

/** A compared table and the rows that its parked changes affect, indexed by serialized key. */
export interface TableWithParkedRows extends ComparedTable {
  readonly parkedRows: ReadonlyMap<string, { readonly key: readonly SqlValue[]; readonly isDeleted: boolean }>;
}

/** A gap repair request, response or range that is ready to be published. */
export interface RepairMessage {
  readonly kind: Exclude<MessageKind, "changes">;
  readonly frame: Uint8Array;
  readonly base: number;
}

/** Scans a table from its first row. */
export interface RowSource {
  readonly table: Table;
  /** Returns up to `limit` rows in the table's column order, or an empty array at the end of the table. */
  next(limit: number): SqlValue[][];
}

/** The local node as seen by repair and verification. Table names are case-folded unless they come from a shape. */
export interface RepairContext {
  now(): number;
  /** Returns a random ID of 16 hex digits. */
  newId(): string;
  readonly nodeId: string;
  /** True on a read-only replica, whose own rows never take precedence. */
  readonly isReadOnly: boolean;
  /** Returns the unrepaired capture gaps of all captured tables. */
  listGaps(): readonly CaptureGap[];
  /** Returns the IDs of the other nodes that have ever published on the shard. */
  listPeers(shard: number): readonly string[];
  /** Returns true if every peer has an open repair request for the table, so that none can respond authoritatively. */
  haveAllPeersRequested(shard: number, table: string): boolean;
  /** Returns the table's shape, or undefined if the table is not captured or is parked. */
  getShape(table: string): TableShape | undefined;
  /** Returns the table's former names, newest first. */
  formerNames(table: string): readonly string[];
  /** Returns the local table for a shape, or undefined if the shape does not fit it or the table is parked. */
  resolveTable(shape: TableShape): ComparedTable | undefined;
  /** Like `resolveTable`, but also returns a parked table once the rows that its parked changes affect are known. */
  resolveTableWithParkedRows(shape: TableShape): TableWithParkedRows | undefined;
  openReader(table: Table): RowSource;
  getShard(table: string, key: readonly SqlValue[]): number;
  /** Returns the highest sequence number assigned in the table's change log. */
  newestSeq(table: string): number;
  /** Returns the sequence number of the table's oldest pending entry, or 0 if there is none. */
  oldestPendingSeq(table: string): number;
  /**
   * Returns true if a message can be sent on the shard now and would follow the table's entries up to `seq`. This
   * requires that no batch is partially sent. With a `seq` of 0, the table is irrelevant.
   */
  hasSent(shard: number, table: string, seq: number): boolean;
  /**
   * Reads rows by key in one snapshot. Yields "pending" for a row with a pending entry and undefined for a missing row.
   * @param ignoresPatches if true, a row whose pending entries are all patches is read like any other
   */
  readRows(
    table: string,
    keys: readonly (readonly SqlValue[])[],
    ignoresPatches?: boolean,
  ): readonly (readonly SqlValue[] | undefined | "pending")[];
  /** Returns a repair request that has been applied from the stream and is still open. */
  findRequest(shard: number, id: string): OpenRepairRequest | undefined;
  /** Returns true if any node has changed the row since the request. `row` is a serialized key. */
  hasRowChanged(request: OpenRepairRequest, row: string): boolean;
  /**
   * Returns the publisher's epoch, or undefined if it is not ready. Once the epoch changes, a message that has not been
   * read back is lost.
   */
  epoch(shard: number): number | undefined;
  send(shard: number, message: RepairMessage): void;

  /** Returns the case-folded names of all captured tables. */
  listTables(): readonly string[];
  /** Returns the shards that carry the table's rows. */
  listShards(table: string): readonly number[];
  /** Reads a key range in one snapshot. `next` returns up to `limit` rows in key order, or none at the end. */
  readChunk(table: Table, range: KeyRange, read: (next: (limit: number) => SqlValue[][]) => void): void;
  /** Returns the key `count` rows past `after` or the start of the table, or undefined if fewer rows remain. */
  findKeyAtOffset(
    table: Table,
    from: { after: readonly SqlValue[] | undefined; count: number },
  ): SqlValue[] | undefined;
  /** Publishes a verification message. Check `hasSent` first. */
  sendVerifyMessage(shard: number, frame: Uint8Array): void;
  /** Publishes the current state of the rows as ordinary changes. Missing rows are published as deletes. */
  publishRows(table: Table, keys: readonly (readonly SqlValue[])[], inCommitWindow: CommitWindowRunner): void;
}
