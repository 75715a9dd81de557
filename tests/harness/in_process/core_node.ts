/** Drives a node's replication engine one step at a time, without timers, a broker or a separate process. */
import { Buffer } from "node:buffer";
import { Acceptance, type Delivery } from "../../../src/wire/acceptance.ts";
import type { Applier, ApplyResult } from "../../../src/replication/apply/applier.ts";
import type { TableMapping } from "../../../src/replication/apply/table_mapping.ts";
import type { TablePlacement } from "../../../src/core/broker_interface.ts";
import type { Capture } from "../../../src/replication/capture/capture.ts";
import type { Database } from "../../../src/core/database_interface.ts";
import { Engine } from "../../../src/replication/engine.ts";
import type { Log } from "../../../src/core/runtime_interface.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { countDebts } from "../../../src/sqlite/changelog/sum_debts.ts";
import { readGaps } from "../../../src/sqlite/metadata/capture_gaps.ts";
import type { InstalledState } from "../../../src/sqlite/install/installed_state.ts";
import type { Publisher } from "../../../src/replication/stream/publisher.ts";
import type { TablePatterns } from "../../../src/core/table_filter.ts";
import { decodeMessage } from "../../../src/wire/message_codec.ts";
import { createProblems } from "../doubles/recording_log.ts";
import type { MemoryStream } from "../doubles/memory_stream.ts";
import type { MergePolicy } from "../../../src/sqlite/metadata/merge_policy.ts";

const SILENT: Log = { debug() {}, info() {}, warn() {}, error() {} };

export interface CoreNodeOptions {
  readonly path: string;
  readonly streams: readonly MemoryStream[];
  /** Generates random hexadecimal digits. */
  readonly hex: (digits: number) => string;
  /** Returns the current time in milliseconds. */
  readonly now?: () => number;
  readonly patterns?: TablePatterns;
  readonly rowidTables?: boolean;
  /** Whether tables without a primary key are replicated, as in a new cluster. */
  readonly keylessTables?: boolean;
  /** See `InstallRequest.allNames`. */
  readonly allNames?: boolean;
  readonly mergePolicy?: MergePolicy | undefined;
  readonly backfill?: boolean;
  readonly maxLockMs?: number | undefined;
  readonly frameBytes?: number;
  readonly getMemory?: () => number;
  /** If true, all rows of a table use one shard, as with UNIQUE constraints. Otherwise, rows are sharded by key. */
  readonly whole?: boolean;
  /** Wraps the node's connection, for example to interleave application writes or to inject lock errors. */
  readonly wrap?: (db: Database) => Database;
}

interface CoreShard {
  readonly publisher: Publisher;
  readonly acceptance: Acceptance;
  received: number;
  readonly queue: Delivery[];
}

function buildPlacements(
  { logs, names }: InstalledState,
  placement: TablePlacement["placement"],
): Map<string, TablePlacement> {
  return new Map([...logs].map((name) => [name, { placement, home: names.getHomeName(name) }]));
}

/** One run of a node. To simulate a crash, call `close` and create another CoreNode on the same file. */
export class CoreNode {
  readonly problems = createProblems(SILENT);
  readonly engine: Engine;
  readonly db: Database;
  readonly nonce: string;
  readonly shards: readonly CoreShard[];
  /** One "table: reason" entry for each time that changes were parked or skipped. */
  readonly notices: string[] = [];
  /** Set when the publisher detects another process that uses this node's ID. */
  conflict: string | undefined;

  constructor(private readonly options: CoreNodeOptions) {
    const db = openDatabase(options.path);
    db.exec("PRAGMA ignore_check_constraints = ON; PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF");
    const { hex, now = () => 0, patterns = { include: [], exclude: [] }, rowidTables = false, backfill = false } =
      options;
    this.engine = new Engine({
      db: this.db = options.wrap?.(db) ?? db,
      nonce: this.nonce = hex(16),
      clock: { now, sleep: () => Promise.resolve() },
      log: SILENT,
      problems: this.problems,
      nodeSettings: { ...patterns, rowidTables, backfill, maxLockMs: options.maxLockMs },
      shards: options.streams.length,
      frameBytes: options.frameBytes,
      getMemory: options.getMemory,
      random: { bytes: (length) => Buffer.from(hex(2 * length), "hex") },
      getPlacements: (installed) => buildPlacements(installed, options.whole === true ? "whole" : "rows"),
      onNotApplied: (table, reason) => this.notices.push(`${table}: ${reason}`),
      receives: () => true,
      wake: () => {},
      repairsForeignKeys: true,
    });
    this.engine.configure({ keylessTables: options.keylessTables ?? false, mergePolicy: options.mergePolicy });
    this.engine.configure({ allNames: options.allNames });
    this.install();
    this.engine.connect(options.streams, (other) => this.conflict = other);
    this.shards = options.streams.map((_, shard) => {
      const acceptance = new Acceptance(this.applier.getAcceptanceState(shard));
      const publisher = this.engine.publishers[shard]!;
      return { publisher, acceptance, received: this.applier.cursor(shard).sequence, queue: [] };
    });
  }

  get capture(): Capture {
    return this.engine.capture;
  }

  get ids(): Engine["ids"] {
    return this.engine.ids;
  }

  get applier(): Applier {
    return this.engine.applier;
  }

  get installed(): InstalledState {
    return this.engine.installed;
  }

  get mapping(): TableMapping {
    return this.engine.mapping;
  }

  get id(): string {
    return this.installed.nodeId;
  }

  install(): void {
    this.engine.install();
  }

  /** Scans the change logs, then advances the shard's publisher by at most `parts` steps. */
  publish(shard: number, parts = Infinity): void {
    while (this.engine.scan().kind === "schema changed") this.install();
    for (let sent = 0; sent < parts && this.engine.publish(shard); sent++);
  }

  /** Receives up to `count` messages. */
  receive(shard: number, count: number): void {
    const state = this.shards[shard]!;
    for (
      const { sequence, time, data } of this.options.streams[shard]!.messages.slice(state.received).slice(0, count)
    ) {
      const message = decodeMessage(data);
      state.queue.push({ sequence, time, data, message, verdict: state.acceptance.accept(message) });
      state.received = sequence;
    }
  }

  /** Applies as many received messages as fit in one transaction. */
  apply(shard: number): ApplyResult | undefined {
    const { queue } = this.shards[shard]!;
    if (queue.length === 0) return undefined;
    const applied = this.engine.applyNext(new Map([[shard, queue]]));
    if (applied.kind === "schema changed") this.install();
    if (applied.kind === "applied") queue.splice(0, applied.messages.get(shard));
    return applied;
  }

  /** Retries parked changes until no more of them can be applied. */
  applyParked(): void {
    this.applier.parkedTables.clearFailures();
    while (this.applier.applyParked());
  }

  close(): void {
    this.db.close();
  }
}

/** Lets the continuations of settled promises run. */
export async function settle(): Promise<void> {
  for (let i = 0; i < 8; i++) await Promise.resolve();
}

/** Limits the wait for a capture gap, which cannot be repaired while no other node has the table's schema. */
const MAX_GAP_ROUNDS = 60;
/** Repairs run several steps per round because the test clock advances only when it is read. */
const REPAIR_STEPS_PER_ROUND = 10;

/** Publishes, delivers and applies changes until all nodes are idle. */
export async function converge(nodes: readonly CoreNode[], streams: readonly MemoryStream[]): Promise<void> {
  let repairOnlyRounds = 0;
  for (let round = 0; round < 400; round++) {
    let [isIdle, isRepairPending] = [true, false];
    for (const [shard, stream] of streams.entries()) {
      for (const node of nodes) {
        node.publish(shard);
        await settle();
        node.publish(shard);
        isIdle &&= node.shards[shard]!.publisher.kind === "ready" && !node.applier.parkedTables.holdsPublishing;
      }
      isIdle &&= stream.inFlight.length === 0;
      stream.flush();
      await settle();
      for (const node of nodes) {
        node.receive(shard, Infinity);
        for (let kind = node.apply(shard)?.kind; kind !== undefined; kind = node.apply(shard)?.kind) {
          if (kind === "replaced") throw new Error("replaced");
        }
        node.applyParked();
        node.engine.publishControlMessages();
        for (let step = 0; step < REPAIR_STEPS_PER_ROUND; step++) node.engine.advanceRepairs();
        isRepairPending ||= readGaps(node.db).length > 0 || node.engine.foreignKeyRepair?.isComplete === false;
      }
    }
    if (isIdle && isRepairPending) repairOnlyRounds++;
    if (isIdle && (!isRepairPending || repairOnlyRounds > MAX_GAP_ROUNDS)) return;
  }
  throw new Error("The nodes did not converge");
}

/** Like `converge`, but includes the payments for overwritten counts, which can follow a pause or its last round. */
export async function convergeWithPayments(
  nodes: readonly CoreNode[],
  streams: readonly MemoryStream[],
): Promise<void> {
  for (let round = 0; round < 100; round++) {
    await converge(nodes, streams);
    if (nodes.every(({ db }) => countDebts(db).length === 0)) return;
  }
  throw new Error("The debts were never paid");
}
