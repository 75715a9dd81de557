/** Replays archived messages onto a snapshot, using the same apply code as a running node. */
import type { ShardQueues } from "../../replication/apply/shard_queues.ts";
import type { ApplyLimits } from "../../replication/apply/throttle.ts";
import type { Database } from "../../core/database_interface.ts";
import { Engine } from "../../replication/engine.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { Problems } from "../../core/problems.ts";
import { ProgressReporter } from "../../core/progress.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { SegmentDamagedError } from "../archive/archive.ts";
import { readArchivedMessages, type RecoveryPoint } from "./recovery_points.ts";
import type { ArchiveEntry, Positions } from "../archive/segment.ts";
import { clearChangeLogs } from "../../sqlite/changelog/change_log.ts";
import { openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import { readPositions } from "../../sqlite/metadata/cursors.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { readParkedTables } from "../../sqlite/metadata/parked_changes.ts";
import { disableCheckConstraints } from "../../sqlite/driver/pragmas.ts";
import { Acceptance, type Delivery } from "../../wire/acceptance.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import { decodeMessage } from "../../wire/message_codec.ts";
import { toApplicationName } from "../../core/table_filter.ts";

/** Transactions can be large, because no application is waiting for the write lock. */
const REPLAY_LIMITS: ApplyLimits = {
  maxDurationMs: 1_000,
  maxChanges: 100_000,
  lockAttempts: 1,
  minIntervalMs: 0,
  pauseFactor: 0,
};

/**
 * Applies the archived messages to the database at `path`.
 * @param path A downloaded snapshot that still has Marmot's internal tables.
 * @returns The tables whose changes were parked because they need a different schema.
 * @throws MarmotError (refused) if the archive is damaged or incomplete.
 */
export async function replayArchive(
  path: string,
  messages: NonNullable<RecoveryPoint["messages"]>,
  runtime: Pick<Runtime, "clock" | "log" | "random">,
): Promise<string[]> {
  using db = openDatabase(path);
  try {
    disableCheckConstraints(db);
    const cursors = readPositions(db);
    const from = messages.to.map((_, shard) => cursors.get(shard) ?? { sequence: 0, digest: null });
    await new Replayer(db, from, runtime).run(messages);
    return readParkedTables(db).map(({ table }) => table);
  } catch (error) {
    if (!(error instanceof SegmentDamagedError)) throw error;
    const advice = "Specify an earlier time with --at, or use --snapshot. `marmot restore --list` shows the choices.";
    throw new MarmotError(`Cannot restore to that recovery point: ${error.message}. ${advice}`, EXIT.refused, {
      cause: error,
    });
  }
}

class Replayer {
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
    this.engine = new Engine({
      db,
      nonce: bytesToHex(random.bytes(8)),
      clock,
      log,
      problems: new Problems({ clock, log }),
      random,
      tables: { include, exclude: [], rowidTables, backfill: false },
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

  async run(messages: NonNullable<RecoveryPoint["messages"]>): Promise<void> {
    let done = 0;
    const total = messages.to.reduce((sum, sequence, shard) => sum + sequence - this.from[shard]!.sequence, 0);
    using _progress = new ProgressReporter(
      this.runtime,
      () => ({ task: "replaying archived changes", amount: { unit: "messages", done, total } }),
    );
    for await (const entries of readArchivedMessages(messages, this.from)) {
      this.applyEntries(entries);
      done += entries.length;
    }
  }

  private applyEntries(entries: readonly ArchiveEntry[]): void {
    for (const { shard, message: { sequence, time, data } } of entries) {
      const message = decodeMessage(data);
      const verdict = this.acceptance[shard]!.accept(message);
      this.queues[shard]!.push({ sequence, time, data, message, verdict });
    }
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
