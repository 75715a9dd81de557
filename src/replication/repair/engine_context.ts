/** Implements RepairContext on top of the replication engine's components. */
import type { Applier } from "../apply/applier.ts";
import type { TableMapping } from "../apply/table_mapping.ts";
import type { TablePlacement } from "../../core/broker_interface.ts";
import type { Capture } from "../capture/capture.ts";
import {
  type CommitWindowRunner,
  type ComparedTable,
  type RepairContext,
  type RepairMessage,
  type RowSource,
  SchemaChangedError,
  type TableWithParkedRows,
} from "./context.ts";
import type { Database } from "../../core/database_interface.ts";
import type { Clock, Random } from "../../core/runtime_interface.ts";
import { transaction } from "../../sqlite/driver/connection.ts";
import { type CaptureGap, readGaps } from "../../sqlite/metadata/capture_gaps.ts";
import type { InstalledState } from "../../sqlite/install/installed_state.ts";
import { recaptureRows } from "../../sqlite/changelog/recapture_rows.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { OpenRepairRequest } from "../../sqlite/metadata/repair_requests.ts";
import { schemaVersion, type Table } from "../../sqlite/catalog/introspect.ts";
import { findKeyAtOffset, type KeyRange, TableReader } from "../../sqlite/catalog/table_reader.ts";
import type { Publisher } from "../stream/publisher.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import type { SqlValue, TableShape } from "../../wire/change.ts";

const ID_BYTES = 8;

/** The engine components that repair uses. A schema change can replace them, so do not cache them. */
export interface EngineComponents {
  readonly capture: Capture;
  readonly applier: Applier;
  readonly installed: InstalledState;
  readonly mapping: TableMapping;
  readonly publishers: readonly Publisher[];
}

export class EngineRepairContext implements RepairContext {
  constructor(
    private readonly components: EngineComponents,
    private readonly options: {
      readonly db: Database;
      readonly tables: { readonly readOnly?: boolean | undefined };
      readonly clock: Clock;
      readonly random: Random;
      readonly receives: (shard: number) => boolean;
      readonly agreements: (installed: InstalledState) => ReadonlyMap<string, TablePlacement>;
    },
  ) {}

  get nodeId(): string {
    return this.components.installed.nodeId;
  }

  get isReadOnly(): boolean {
    return this.options.tables.readOnly === true;
  }

  now(): number {
    return this.options.clock.now();
  }

  newId(): string {
    return bytesToHex(this.options.random.bytes(ID_BYTES));
  }

  listGaps(): readonly CaptureGap[] {
    const { captured } = this.components.installed;
    return readGaps(this.options.db).filter(({ table }) => captured.has(table));
  }

  listPeers(shard: number): readonly string[] {
    return [...this.components.applier.getAcceptanceState(shard).keys()].filter((origin) => origin !== this.nodeId);
  }

  haveAllPeersRequested(shard: number, table: string): boolean {
    const { applier } = this.components;
    const requests = applier.repairs.requests.listForShard(shard).filter((request) => request.table === table);
    const requesters = new Set(requests.map(({ origin }) => origin)).add(this.nodeId);
    return applier.getAcceptanceState(shard).keys().every((origin) => requesters.has(origin));
  }

  getShape(table: string): TableShape | undefined {
    const { installed, mapping } = this.components;
    const captured = installed.captured.get(table);
    if (captured === undefined) return undefined;
    const { columns, key, fingerprint, affinities } = mapping.logs.get(table)!.shape;
    const shape = { table: captured.name, columns, key, fingerprint, affinities };
    return this.resolveTable(shape) === undefined ? undefined : shape;
  }

  formerNames(table: string): readonly string[] {
    return this.components.installed.names.getFormerNames(table);
  }

  resolveTable(shape: TableShape): ComparedTable | undefined {
    const resolved = this.matchShape(shape);
    return resolved && !this.components.applier.parkedTables.has(resolved.table.name) ? resolved : undefined;
  }

  resolveTableWithParkedRows(shape: TableShape): TableWithParkedRows | undefined {
    const resolved = this.matchShape(shape);
    const parkedRows = resolved && this.components.applier.parkedTables.getAffectedRows(resolved.table.name);
    return parkedRows && { ...resolved, parkedRows };
  }

  /** Maps the shape's columns to a local table. Returns undefined unless the table accepts all of them. */
  private matchShape(shape: TableShape): ComparedTable | undefined {
    const target = this.components.mapping.resolve(shape);
    if (target.kind !== "write" || target.mapping.translator !== undefined) return undefined;
    const { columns, valueIndexes } = target.mapping.carried;
    const columnAt = new Map(valueIndexes.map((shapeIndex, i) => [shapeIndex, columns[i]!]));
    const mapped = shape.columns.map((_, shapeIndex) => columnAt.get(shapeIndex));
    return mapped.includes(undefined) ? undefined : { table: target.local.table, columns: mapped as number[] };
  }

  openReader(table: Table): RowSource {
    const { encoding } = this.components.installed.schema;
    const reader = this.withCurrentSchema(() => new TableReader(this.options.db, table, encoding));
    return { table, next: (limit) => this.withCurrentSchema(() => reader.next(limit)) };
  }

  getShard(table: string, key: readonly SqlValue[]): number {
    const { collations } = this.components.installed.captured.get(fold(table))!;
    return this.components.capture.getRowShard(fold(table), () => key, collations);
  }

  newestSeq(table: string): number {
    return this.components.mapping.logs.get(table)?.highest() ?? 0;
  }

  oldestPendingSeq(table: string): number {
    return this.components.mapping.logs.get(table)?.lowest() ?? 0;
  }

  hasSent(shard: number, table: string, seq: number): boolean {
    const isOpen = this.components.publishers[shard]?.canSend === true && this.options.receives(shard);
    return isOpen && this.components.capture.hasRead(shard, table, seq);
  }

  readRows(
    table: string,
    keys: readonly (readonly SqlValue[])[],
    ignoresPatches = false,
  ): (readonly SqlValue[] | undefined | "pending")[] {
    const { mapping } = this.components;
    const target = mapping.resolve(this.getShape(table)!);
    if (target.kind !== "write") return keys.map(() => "pending");
    const { pending, writer } = target.local;
    return this.withCurrentSchema(() => {
      while (!pending.indexNextBatch());
      const read = (key: readonly SqlValue[]) =>
        (ignoresPatches ? pending.findNewestEntry(key) !== undefined : pending.hasEntry(key))
          ? "pending"
          : writer.read(key);
      return writer.withKeys(() => keys, () => keys.map(read));
    });
  }

  listTables(): readonly string[] {
    return [...this.components.installed.captured.keys()];
  }

  listShards(table: string): readonly number[] {
    const { capture, installed, publishers } = this.components;
    const isSingleShard = this.options.agreements(installed).get(table)?.placement === "whole";
    return isSingleShard ? [capture.getRowShard(table, () => [], [])] : publishers.map((_, shard) => shard);
  }

  readChunk(table: Table, range: KeyRange, read: (next: (limit: number) => SqlValue[][]) => void): void {
    const { encoding } = this.components.installed.schema;
    this.withCurrentSchema(() => {
      const reader = new TableReader(this.options.db, table, encoding, range);
      read((limit) => reader.next(limit));
    });
  }

  findKeyAtOffset(
    table: Table,
    from: { after: readonly SqlValue[] | undefined; count: number },
  ): SqlValue[] | undefined {
    const { encoding } = this.components.installed.schema;
    return this.withCurrentSchema(() => findKeyAtOffset(this.options.db, table, encoding, from));
  }

  publishRows(table: Table, keys: readonly (readonly SqlValue[])[], inCommitWindow: CommitWindowRunner): void {
    const { encoding } = this.components.installed.schema;
    inCommitWindow(() =>
      this.withCurrentSchema(() => recaptureRows(this.options.db, table, keys, encoding), "IMMEDIATE")
    );
    // The commit watcher ignores this connection's commits, so scan explicitly.
    this.components.capture.scan();
  }

  /**
   * Runs `action` in a transaction, provided that the installed schema is still current.
   * @throws SchemaChangedError if it is not.
   */
  withCurrentSchema<T>(action: () => T, kind: "DEFERRED" | "IMMEDIATE" = "DEFERRED"): T {
    const { db } = this.options;
    return transaction(db, kind, () => {
      if (schemaVersion(db) !== this.components.installed.version) throw new SchemaChangedError();
      return action();
    });
  }

  findRequest(shard: number, id: string): OpenRepairRequest | undefined {
    return this.components.applier.repairs.requests.listForShard(shard).find((request) => request.id === id);
  }

  hasRowChanged(request: OpenRepairRequest, row: string): boolean {
    return this.components.applier.repairs.requests.hasRowChanged(request, row);
  }

  epoch(shard: number): number | undefined {
    return this.components.publishers[shard]?.epoch;
  }

  send(shard: number, message: RepairMessage): void {
    this.components.publishers[shard]!.send({ ...message, last: true });
  }

  sendVerifyMessage(shard: number, frame: Uint8Array): void {
    const base = this.components.applier.cursor(shard).sequence;
    this.components.publishers[shard]!.send({ frame, base, last: true });
  }
}
