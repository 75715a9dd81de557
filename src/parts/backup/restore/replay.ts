/** Replays archived messages onto a snapshot, using the same apply code as a running node. */
import type { ShardQueues } from "../../../replication/apply/shard_queues.ts";
import type { ApplyLimits } from "../../../replication/apply/throttle.ts";
import type { Database } from "../../../core/database_interface.ts";
import { Engine } from "../../../replication/engine.ts";
import { EXIT, MarmotError } from "../../../core/errors.ts";
import { Problems } from "../../../core/problems.ts";
import { ProgressReporter } from "../../../core/progress.ts";
import type { Runtime } from "../../../core/runtime_interface.ts";
import type { JobSettings } from "../../../replication/migration/job_context.ts";
import { runJob } from "../../../replication/migration/job_thread.ts";
import { locateImage, writeRange } from "../../../replication/migration/packed_image.ts";
import { createDirectoryDurably } from "../../../runtime/atomic_file.ts";
import { rmSync } from "../../../runtime/file_entries.ts";
import { readAppliedSchema } from "../../../schema/cluster_schema.ts";
import { commitsMigration, decodeChunk } from "../../../wire/image_codec.ts";
import { SegmentDamagedError } from "../archive/archive.ts";
import type { ReplayResult } from "./completeness.ts";
import { readArchivedMessages, type RecoveryPoint } from "./recovery_points.ts";
import type { ArchiveEntry, Positions } from "../archive/segment.ts";
import { clearChangeLogs } from "../../../sqlite/changelog/change_log.ts";
import { openDatabase, transaction } from "../../../sqlite/driver/connection.ts";
import { readPositions } from "../../../sqlite/metadata/cursors.ts";
import { readCapturedTables } from "../../../sqlite/metadata/id_partitions.ts";
import { readParkedTables } from "../../../sqlite/metadata/parked_changes.ts";
import { disableCheckConstraints } from "../../../sqlite/driver/pragmas.ts";
import { Acceptance, type Delivery } from "../../../wire/acceptance.ts";
import { bytesToHex } from "../../../wire/bytes.ts";
import { decodeMessage } from "../../../wire/message_codec.ts";
import { toApplicationName } from "../../../core/table_filter.ts";

/** Transactions can be large, because no application is waiting for the write lock. */
const REPLAY_LIMITS: ApplyLimits = {
  maxDurationMs: 1_000,
  maxChanges: 100_000,
  lockAttempts: 1,
  minIntervalMs: 0,
  pauseFactor: 0,
};

/**
 * Applies the parked changes that fit, and then the archived messages, to the database at `path`.
 * @param path A downloaded snapshot that still has Marmot's internal tables.
 * @throws MarmotError (refused) if the archive is damaged or incomplete.
 */
export async function replayArchive(
  path: string,
  messages: RecoveryPoint["messages"],
  runtime: Pick<Runtime, "clock" | "log" | "random">,
): Promise<ReplayResult> {
  using db = openDatabase(path);
  try {
    disableCheckConstraints(db);
    const cursors = readPositions(db);
    const length = messages?.to.length ?? Math.max(0, ...cursors.keys()) + 1;
    const from = Array.from({ length }, (_, shard) => cursors.get(shard) ?? { sequence: 0, digest: null });
    const replayer = new Replayer(db, from, runtime);
    replayer.applyParked();
    if (messages !== undefined) await replayer.run(messages);
    const behind = [...readParkedTables(db).map(({ table }) => table), ...replayer.unmigrated];
    return { behind, migratedTo: replayer.migratedTo };
  } catch (error) {
    if (!(error instanceof SegmentDamagedError)) throw error;
    const advice = "Specify an earlier time with --at, or use --snapshot. `marmot restore --list` shows the choices.";
    throw new MarmotError(`Cannot restore to that recovery point: ${error.message}. ${advice}`, EXIT.refused, {
      cause: error,
    });
  }
}

class Replayer {
  /** All tables, if the archive has a migration that does not fit the snapshot. */
  readonly unmigrated = new Set<string>();
  migratedTo: number | undefined;
  private readonly settings: JobSettings;
  private readonly engine: Engine;
  private readonly acceptance: readonly Acceptance[];
  private readonly queues: readonly Delivery[][];

  constructor(
    private readonly db: Database,
    private readonly from: Positions,
    private readonly runtime: Pick<Runtime, "clock" | "log" | "random">,
  ) {
    const { clock, random } = runtime;
    const log = { debug() {}, info() {}, warn() {}, error() {} };
    // List the captured tables explicitly, because "*" does not match migration history tables.
    const { tables } = readCapturedTables(db);
    const include = ["*", ...tables.map(({ name }) => toApplicationName(name))];
    const rowidTables = tables.some(({ key, rowid, assignedKey }) => !assignedKey && key[0] === rowid);
    const request = { patterns: { include, exclude: [] }, rowidTables, isReplaying: true };
    this.settings = { dbPath: db.path, folder: `${db.path}-migration`, request };
    this.engine = new Engine({
      db,
      nonce: bytesToHex(random.bytes(8)),
      clock,
      log,
      problems: new Problems({ clock, log }),
      random,
      nodeSettings: { include, exclude: [], rowidTables, backfill: false },
      shards: from.length,
      getPlacements: () => new Map(),
      onNotApplied: () => {},
      receives: () => false,
      isReplaying: true,
      wake: () => {},
    });
    this.install();
    this.acceptance = from.map((_, shard) => new Acceptance(this.engine.resumePoint(shard).seen));
    this.queues = from.map(() => []);
  }

  /** The snapshot's node may have held rows back for a change to another table, for which a restore does not wait. */
  applyParked(): void {
    while (this.engine.applier.applyParked(REPLAY_LIMITS));
  }

  async run(messages: NonNullable<RecoveryPoint["messages"]>): Promise<void> {
    let done = 0;
    const total = messages.to.reduce((sum, sequence, shard) => sum + sequence - this.from[shard]!.sequence, 0);
    using _progress = new ProgressReporter(
      this.runtime,
      () => ({ task: "replaying archived changes", amount: { unit: "messages", done, total } }),
    );
    using _files = { [Symbol.dispose]: () => rmSync(this.settings.folder, { recursive: true, force: true }) };
    for await (const entries of readArchivedMessages(messages, this.from)) {
      this.applyEntries(entries);
      done += entries.length;
    }
  }

  private applyEntries(entries: readonly ArchiveEntry[]): void {
    for (const { shard, message: { sequence, time, data } } of entries) {
      const message = decodeMessage(data);
      const verdict = this.acceptance[shard]!.accept(message);
      const delivery = { sequence, time, data, message, verdict };
      if (verdict.accepted && message.kind === "image") this.applyChunk(delivery);
      this.queues[shard]!.push(delivery);
    }
    this.applyQueues();
  }

  private applyChunk(delivery: Delivery): void {
    const { offset, data, ...header } = decodeChunk(delivery.message.frame);
    createDirectoryDurably(this.settings.folder);
    writeRange(locateImage(this.settings.folder).incoming, offset, data);
    if (!commitsMigration(delivery)) return;
    this.applyQueues();
    const { result: reason } = runJob({ ...this.settings, name: "applyMigration", input: header }, 0);
    this.migratedTo = reason === undefined ? readAppliedSchema(this.db).version : undefined;
    if (reason === undefined) return this.install();
    this.runtime.log.warn("cannot replay a migration", { reason });
    for (const table of this.engine.installed.captured.keys()) this.unmigrated.add(table);
  }

  private applyQueues(): void {
    for (let queues = this.nonEmptyQueues(); queues.size > 0; queues = this.nonEmptyQueues()) {
      const applied = this.engine.applier.applyMessages(queues, REPLAY_LIMITS);
      if (applied.kind === "replaced") throw new Error("another process has written to the restored database");
      if (applied.kind !== "applied") this.install();
      else for (const [shard, count] of applied.messages) this.queues[shard]!.splice(0, count);
    }
  }

  private nonEmptyQueues(): ShardQueues {
    return new Map([...this.queues.entries()].filter(([, queue]) => queue.length > 0));
  }

  /**
   * Installs capture and discards the log entries. This copy has no local writes, so incoming changes must always win.
   */
  private install(): void {
    this.engine.install();
    transaction(this.db, "IMMEDIATE", () => clearChangeLogs(this.db));
  }
}
