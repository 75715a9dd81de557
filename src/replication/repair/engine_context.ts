/** Implements RepairContext on top of the replication engine's components. */
import type { Applier } from "../apply/applier.ts";
import type { TableMapping } from "../apply/table_mapping.ts";
import type { Agreement } from "../../core/broker_interface.ts";
import type { Capture } from "../capture/capture.ts";
import {
  type Between,
  type ComparedTable,
  type ComparisonMessage,
  type KnownTable,
  type RowSource,
  SchemaChangedError,
  type Surroundings,
} from "./context.ts";
import type { Database } from "../../core/database_interface.ts";
import type { Clock, Random } from "../../core/runtime_interface.ts";
import { transaction } from "../../sqlite/driver/connection.ts";
import { type Gap, readGaps } from "../../sqlite/metadata/capture_gaps.ts";
import type { Installed } from "../../sqlite/install/installed_state.ts";
import { logRowsOf } from "../../sqlite/changelog/recapture_rows.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { OpenQuestion } from "../../sqlite/metadata/repair_requests.ts";
import { schemaVersion, type Table } from "../../sqlite/catalog/introspect.ts";
import { keyBehind, type KeyRange, TableReader } from "../../sqlite/catalog/table_reader.ts";
import type { Publisher } from "../stream/publisher.ts";
import { hex } from "../../wire/bytes.ts";
import type { SqlValue, TableShape } from "../../wire/change.ts";

const ID_BYTES = 8;

/** The engine components that repair uses. A schema change can replace them, so do not cache them. */
export interface NodeParts {
  readonly capture: Capture;
  readonly applier: Applier;
  readonly installed: Installed;
  readonly mapping: TableMapping;
  readonly publishers: readonly Publisher[];
}

export class ComparedNode implements Surroundings {
  constructor(
    private readonly parts: NodeParts,
    private readonly options: {
      readonly db: Database;
      readonly clock: Clock;
      readonly random: Random;
      readonly receives: (shard: number) => boolean;
      readonly agreements: (installed: Installed) => ReadonlyMap<string, Agreement>;
    },
  ) {}

  get nodeId(): string {
    return this.parts.installed.nodeId;
  }

  now(): number {
    return this.options.clock.now();
  }

  newId(): string {
    return hex(this.options.random.bytes(ID_BYTES));
  }

  gaps(): readonly Gap[] {
    const { captured } = this.parts.installed;
    return readGaps(this.options.db).filter(({ table }) => captured.has(table));
  }

  others(shard: number): readonly string[] {
    return [...this.parts.applier.allSeen(shard).keys()].filter((origin) => origin !== this.nodeId);
  }

  isAskedByOthers(shard: number, table: string): boolean {
    const { applier } = this.parts;
    const questions = applier.comparisons.questions.onShard(shard).filter((question) => question.table === table);
    const asking = new Set(questions.map(({ origin }) => origin)).add(this.nodeId);
    return applier.allSeen(shard).keys().every((origin) => asking.has(origin));
  }

  shapeOf(table: string): TableShape | undefined {
    const { installed, mapping } = this.parts;
    const captured = installed.captured.get(table);
    if (captured === undefined) return undefined;
    const { columns, key, fingerprint, affinities } = mapping.logs.get(table)!.shape;
    const shape = { table: captured.name, columns, key, fingerprint, affinities };
    return this.tableOf(shape) === undefined ? undefined : shape;
  }

  formerNames(table: string): readonly string[] {
    return this.parts.installed.names.formerNames(table);
  }

  tableOf(shape: TableShape): ComparedTable | undefined {
    const found = this.fitting(shape);
    return found && !this.parts.applier.waiting.has(found.table.name) ? found : undefined;
  }

  knownTable(shape: TableShape): KnownTable | undefined {
    const found = this.fitting(shape);
    const waiting = found && this.parts.applier.waiting.spokenIn(found.table.name);
    return waiting && { ...found, waiting };
  }

  /** Maps the shape's columns to a local table. Returns undefined unless the table accepts all of them. */
  private fitting(shape: TableShape): ComparedTable | undefined {
    const target = this.parts.mapping.of(shape);
    if (target.kind !== "write") return undefined;
    const { columns, places } = target.mapping.carried;
    const columnAt = new Map(places.map((place, i) => [place, columns[i]!]));
    const mapped = shape.columns.map((_, place) => columnAt.get(place));
    return mapped.includes(undefined) ? undefined : { table: target.local.table, columns: mapped as number[] };
  }

  reader(table: Table): RowSource {
    const { encoding } = this.parts.installed.schema;
    const reader = this.atPresent(() => new TableReader(this.options.db, table, encoding));
    return { table, next: (limit) => this.atPresent(() => reader.next(limit)) };
  }

  shardOf(table: string, key: readonly SqlValue[]): number {
    const { collations } = this.parts.installed.captured.get(fold(table))!;
    return this.parts.capture.shardOfRow(fold(table), () => key, collations);
  }

  newest(table: string): number {
    return this.parts.mapping.logs.get(table)?.highest() ?? 0;
  }

  oldestPending(table: string): number {
    return this.parts.mapping.logs.get(table)?.lowest() ?? 0;
  }

  hasSent(shard: number, table: string, seq: number): boolean {
    const isOpen = this.parts.publishers[shard]?.open === true && this.options.receives(shard);
    return isOpen && this.parts.capture.hasRead(shard, table, seq);
  }

  rowsOf(table: string, keys: readonly (readonly SqlValue[])[]): (readonly SqlValue[] | undefined | "pending")[] {
    const { mapping } = this.parts;
    const target = mapping.of(this.shapeOf(table)!);
    if (target.kind !== "write") return keys.map(() => "pending");
    const { pending, writer } = target.local;
    return this.atPresent(() => {
      while (!pending.step());
      return keys.map((key) => pending.newestAbout(key) === undefined ? writer.read(key) : "pending");
    });
  }

  tables(): readonly string[] {
    return [...this.parts.installed.captured.keys()];
  }

  shardsOf(table: string): readonly number[] {
    const { capture, installed, publishers } = this.parts;
    const isWhole = this.options.agreements(installed).get(table)?.placement === "whole";
    return isWhole ? [capture.shardOfRow(table, () => [], [])] : publishers.map((_, shard) => shard);
  }

  readPiece(table: Table, range: KeyRange, read: (next: (limit: number) => SqlValue[][]) => void): void {
    const { encoding } = this.parts.installed.schema;
    this.atPresent(() => {
      const reader = new TableReader(this.options.db, table, encoding, range);
      read((limit) => reader.next(limit));
    });
  }

  keyBehind(table: Table, from: { after: readonly SqlValue[] | undefined; count: number }): SqlValue[] | undefined {
    const { encoding } = this.parts.installed.schema;
    return this.atPresent(() => keyBehind(this.options.db, table, encoding, from));
  }

  publishRows(table: Table, keys: readonly (readonly SqlValue[])[], between: Between): void {
    const { encoding } = this.parts.installed.schema;
    between(() => this.atPresent(() => logRowsOf(this.options.db, table, keys, encoding), "IMMEDIATE"));
    // The commit watcher ignores this connection's commits, so scan explicitly.
    this.parts.capture.scan();
  }

  /**
   * Runs `action` in a transaction, provided that the installed schema is still current.
   * @throws SchemaChangedError if it is not.
   */
  atPresent<T>(action: () => T, kind: "DEFERRED" | "IMMEDIATE" = "DEFERRED"): T {
    const { db } = this.options;
    return transaction(db, kind, () => {
      if (schemaVersion(db) !== this.parts.installed.version) throw new SchemaChangedError();
      return action();
    });
  }

  question(shard: number, id: string): OpenQuestion | undefined {
    return this.parts.applier.comparisons.questions.onShard(shard).find((question) => question.id === id);
  }

  isSpoken(question: OpenQuestion, row: string): boolean {
    return this.parts.applier.comparisons.questions.isSpoken(question, row);
  }

  epoch(shard: number): number | undefined {
    return this.parts.publishers[shard]?.epoch;
  }

  send(shard: number, message: ComparisonMessage): void {
    this.parts.publishers[shard]!.send({ ...message, last: true });
  }

  sendNote(shard: number, frame: Uint8Array): void {
    const base = this.parts.applier.cursor(shard).sequence;
    this.parts.publishers[shard]!.send({ frame, base, last: true });
  }
}
