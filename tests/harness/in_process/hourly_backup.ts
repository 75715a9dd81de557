/** Runs the real scheduler and archiver for a node, one simulated hour at a time. */
import { mkdirSync } from "node:fs";
import { runArchiver } from "../../../src/parts/backup/archive/archiver.ts";
import { extendCoverage } from "../../../src/parts/backup/restore/archive_coverage.ts";
import { replayArchive } from "../../../src/parts/backup/restore/replay.ts";
import { type RestoreResult, restoreToFile } from "../../../src/parts/backup/restore/restore.ts";
import { type Manifest, readManifests } from "../../../src/snapshot/manifest.ts";
import type { Retention } from "../../../src/snapshot/retention.ts";
import { type Coverage, SNAPSHOT_KEY } from "../../../src/snapshot/scheduler.ts";
import { TableMonitor } from "../../../src/parts/backup/snapshot/table_monitor.ts";
import { FilesystemStore } from "../../../src/snapshot/filesystem_store.ts";
import { Notifier } from "../../../src/core/task_runner.ts";
import type { Node } from "../../../src/node/node.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import type { MemoryCluster } from "./memory_cluster.ts";
import { createProblems, createRecordingLog } from "../doubles/recording_log.ts";
import { BackupScheduler } from "../../../src/parts/backup/snapshot/backup_scheduler.ts";

const HOUR_MS = 3_600_000;

export class HourlyBackup {
  readonly storePath: string;
  readonly store: FilesystemStore;
  readonly context;
  readonly monitor: TableMonitor;
  retention: Retention = { keep: 48, maySkip: true };

  /** @param node has no store of its own */
  constructor(private readonly cluster: MemoryCluster, private readonly node: Node) {
    cluster.stream.clock = () => Date.now();
    this.storePath = `${node.dbPath}.store`;
    mkdirSync(this.storePath);
    this.store = new FilesystemStore(this.storePath);
    const log = createRecordingLog();
    this.context = {
      dbPath: node.dbPath,
      runtime: systemRuntime(log),
      problems: createProblems(log),
      signal: new AbortController().signal,
      status: () => node.status(),
    };
    this.monitor = new TableMonitor(this.store, this.context);
  }

  /** Archives the changes, and runs the scheduler an hour later. */
  async passHour(): Promise<void> {
    await this.archive();
    // A real archiver keeps running while the scheduler waits for it, and stores late messages such as a lease's release.
    await this.schedule(() => this.archive());
  }

  /** Runs the archiver until its first pause. */
  async archive(): Promise<void> {
    const { cluster: { registry, stream }, context, context: { runtime } } = this;
    await this.node.settled();
    const stop = new AbortController();
    const clock = { ...runtime.clock, sleep: (ms: number) => Promise.resolve(ms > 0 ? stop.abort() : undefined) };
    const overrides = { runtime: { ...runtime, clock }, signal: stop.signal, activity: new Notifier().subscribe };
    await runArchiver(this.store, { registry, streams: [stream] }, { ...context, ...overrides });
  }

  /**
   * Moves the schedule an hour into the past, and checks it.
   * @param catchUp runs whenever the scheduler waits for the archive
   */
  async schedule(catchUp?: () => Promise<void>): Promise<void> {
    const { cluster: { registry }, store, monitor, context: { runtime, runtime: { clock } } } = this;
    await SNAPSHOT_KEY.update(registry, ({ time, scheduledAt, skipped, ...record }) => ({
      ...record,
      time: time - HOUR_MS,
      scheduledAt: scheduledAt && scheduledAt - HOUR_MS,
      skipped: skipped && { ...skipped, time: skipped.time - HOUR_MS },
    }));
    await monitor.scan();
    const plan = { ...this.retention, store, everyMs: HOUR_MS };
    const sleep = async (ms: number, signal: AbortSignal) => {
      await catchUp?.();
      await clock.sleep(ms, signal);
    };
    const context = { ...this.context, runtime: { ...runtime, clock: { ...clock, sleep } } };
    const checkArchive = (previous: Coverage) => extendCoverage(store, previous, context);
    await new BackupScheduler(plan, registry, { ...this.context, monitor, checkArchive }).check();
  }

  async listSnapshots(): Promise<readonly Manifest[]> {
    return (await readManifests(this.store, this.context.signal)).manifests;
  }

  restore(to: string, at?: number): Promise<RestoreResult> {
    const { store, context: { runtime, signal } } = this;
    const options = { store, to, target: { at }, force: true, runtime, signal };
    return restoreToFile({ ...options, replay: (path, messages) => replayArchive(path, messages, runtime) });
  }
}
