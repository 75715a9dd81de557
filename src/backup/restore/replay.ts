/** Replays archived messages onto a snapshot, using the same apply code as a running node. */
import type { Queues } from "../../replication/apply/shard_queues.ts";
import type { Pace } from "../../replication/apply/throttle.ts";
import type { Database } from "../../core/database_interface.ts";
import { Engine } from "../../replication/engine.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { Problems } from "../../core/problems.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { SegmentDamagedError } from "../archive/archive.ts";
import { messagesOf, type Moment } from "./recovery_points.ts";
import type { Entry, Positions } from "../archive/segment.ts";
import { dropEntries } from "../../sqlite/changelog/change_log.ts";
import { openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import { readPositions } from "../../sqlite/metadata/cursors.ts";
import { readCaptured } from "../../sqlite/metadata/id_partitions.ts";
import { readParked } from "../../sqlite/metadata/parked_changes.ts";
import { skipChecks } from "../../sqlite/driver/pragmas.ts";
import { Acceptance, type Delivery } from "../../wire/acceptance.ts";
import { hex } from "../../wire/bytes.ts";
import { decodeMessage } from "../../wire/message_codec.ts";

/** Transactions can be large, because no application is waiting for the write lock. */
const PACE: Pace = { ms: 1_000, changes: 100_000, tries: 1, apartMs: 0, rests: 0 };
const SAY_MS = 5_000;

/**
 * Applies the archived messages to the database at `path`.
 * @param path A downloaded snapshot that still has Marmot's internal tables.
 * @returns The tables whose changes were parked because they need a different schema.
 * @throws MarmotError (refused) if the archive is damaged or incomplete.
 */
export async function replay(
  path: string,
  messages: NonNullable<Moment["messages"]>,
  runtime: Pick<Runtime, "clock" | "log" | "random">,
): Promise<string[]> {
  const db = openDatabase(path);
  try {
    skipChecks(db);
    const cursors = readPositions(db);
    const from = messages.to.map((_, shard) => cursors.get(shard) ?? { sequence: 0, digest: null });
    await new Replay(db, from, runtime).take(messages);
    return readParked(db).map(({ table }) => table);
  } catch (error) {
    if (!(error instanceof SegmentDamagedError)) throw error;
    const advice = "Specify an earlier time with --at, or use --snapshot. `marmot restore --list` shows the choices.";
    throw new MarmotError(`Cannot restore to that recovery point: ${error.message}. ${advice}`, EXIT.refused, {
      cause: error,
    });
  } finally {
    db.close();
  }
}

class Replay {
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
    const { tables } = readCaptured(db);
    const include = ["*", ...tables.map(({ name }) => name)];
    const rowidTables = tables.some(({ key, rowid, assignedKey }) => !assignedKey && key[0] === rowid);
    this.engine = new Engine({
      db,
      nonce: hex(random.bytes(8)),
      clock,
      log,
      problems: new Problems({ clock, log }),
      random,
      tables: { include, exclude: [], rowidTables, backfill: false },
      shards: from.length,
      agreements: () => new Map(),
      notice: () => {},
      receives: () => false,
      wake: () => {},
    });
    this.install();
    this.acceptance = from.map((_, shard) => new Acceptance(this.engine.resumePoint(shard).seen));
    this.queues = from.map(() => []);
  }

  async take(messages: NonNullable<Moment["messages"]>): Promise<void> {
    const { clock, log } = this.runtime;
    let [done, saidAt] = [0, clock.now()];
    const all = messages.to.reduce((sum, sequence, shard) => sum + sequence - this.from[shard]!.sequence, 0);
    for await (const entries of messagesOf(messages, this.from)) {
      this.lay(entries);
      done += entries.length;
      if (clock.now() - saidAt < SAY_MS) continue;
      saidAt = clock.now();
      log.info("replaying archived changes", { done: `${Math.floor(100 * done / all)} %` });
    }
  }

  private lay(entries: readonly Entry[]): void {
    for (const { shard, message: { sequence, time, data } } of entries) {
      const message = decodeMessage(data);
      const verdict = this.acceptance[shard]!.accept(message);
      this.queues[shard]!.push({ sequence, time, data, message, verdict });
    }
    for (let queues = this.waiting(); queues.size > 0; queues = this.waiting()) {
      const applied = this.engine.applier.applyMessages(queues, PACE);
      if (applied.kind === "replaced") throw new Error("another process has written to the restored database");
      if (applied.kind !== "applied") this.install();
      else for (const [shard, count] of applied.messages) this.queues[shard]!.splice(0, count);
    }
  }

  private waiting(): Queues {
    return new Map([...this.queues.entries()].filter(([, queue]) => queue.length > 0));
  }

  /**
   * Installs capture and discards the log entries. This copy has no local writes, so incoming changes must always win.
   */
  private install(): void {
    this.engine.install();
    transaction(this.db, "IMMEDIATE", () => dropEntries(this.db));
  }
}
