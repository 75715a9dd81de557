/**
 * Runs the jobs of a migration. With a large database they get a thread, because the main thread must keep sending the
 * lease's heartbeats and answering reads.
 */
import type { MessagePort, Worker } from "node:worker_threads";
import type { Database } from "../../core/database_interface.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { readFileSize } from "../../runtime/files.ts";
import { defineThread } from "../../runtime/threads.ts";
import { BUSY_TIMEOUT_MS, openDatabase } from "../../sqlite/driver/connection.ts";
import { checkpointLargeWal, truncateIdleWal } from "../../sqlite/driver/large_checkpoint.ts";
import { disableAutoCheckpoint, disableBusyTimeout, disableCheckConstraints } from "../../sqlite/driver/pragmas.ts";
import { beginGated, type GateRequest } from "../capture/reader_gate.ts";
import { renumberForMessages, renumberForParked, renumberForSnapshot, renumberLostRows } from "./renumber_jobs.ts";
import type { JobContext, JobSettings } from "./job_context.ts";
import { acknowledgeMigration, exportMigration, installMigration } from "./origin_jobs.ts";
import { adoptSchema, applyMigration } from "./receiver_jobs.ts";

/** Up to this size, a job takes no longer than starting a thread. */
const MAX_INLINE_BYTES = 16 * 1024 * 1024;

const JOBS = {
  installMigration,
  exportMigration,
  acknowledgeMigration,
  applyMigration,
  adoptSchema,
  renumberForMessages,
  renumberForParked,
  renumberForSnapshot,
  renumberLostRows,
};

export type JobName = keyof typeof JOBS;
export type JobInput<Name extends JobName> = Parameters<typeof JOBS[Name]>[1];
export type JobResult<Name extends JobName> = ReturnType<typeof JOBS[Name]>;

export interface Job<Name extends JobName> extends JobSettings {
  readonly name: Name;
  readonly input: JobInput<Name>;
  readonly gate?: GateRequest | undefined;
}

export interface JobOutcome<Name extends JobName> {
  readonly result: JobResult<Name>;
  readonly events: JobContext["events"];
}

interface JobHooks extends Pick<JobContext, "onStep"> {
  readonly wrap?: Runtime["wrapConnection"];
}

/** Returns true if reading these files, and an image of the given size, may take long. */
export function needsThread(paths: readonly string[], imageBytes = 0): boolean {
  const sizes = paths.map(readFileSize);
  return sizes.reduce((sum, size) => sum + size, imageBytes) > MAX_INLINE_BYTES;
}

export function runJob<Name extends JobName>(
  job: Job<Name>,
  busyTimeoutMs: number,
  hooks: JobHooks = {},
): JobOutcome<Name> {
  using db = openDatabase(job.dbPath, { busyTimeoutMs });
  return runOnConnection(db, job, busyTimeoutMs, hooks);
}

function runOnConnection<Name extends JobName>(
  db: Database,
  job: Job<Name>,
  busyTimeoutMs: number,
  { wrap, onStep }: JobHooks,
): JobOutcome<Name> {
  disableCheckConstraints(db);
  disableAutoCheckpoint(db);
  db.transactions.gate = () => job.gate !== undefined && beginGated(db, job.gate, busyTimeoutMs);
  const context: JobContext = { ...job, db: wrap?.(db, job) ?? db, events: [], onStep };
  const result = JOBS[job.name](context, job.input as never) as JobResult<Name>;
  return { result, events: context.events };
}

/** A thread that runs a job, and then checkpoints what the job has written. */
export interface JobThread<Name extends JobName> {
  readonly outcome: Promise<JobOutcome<Name>>;
  /** Resolves once the thread has closed the database, with the error of its checkpoint if that has failed. */
  readonly ended: Promise<Error | undefined>;
}

/** Without a job, the thread only checkpoints. */
type ThreadTask = Pick<JobSettings, "dbPath"> & {
  readonly inode: bigint;
  readonly job?: Job<JobName>;
  /** If set, the thread empties the WAL instead. See `truncateIdleWal`. */
  readonly idlePages?: number | undefined;
};

export function startJobThread<Name extends JobName>(
  job: Job<Name>,
  inode: bigint,
  onStep: (step: string) => void,
): JobThread<Name> {
  const { promise: outcome, resolve, reject } = Promise.withResolvers<JobOutcome<Name>>();
  let hasOutcome = false;
  const ended = runThread({ dbPath: job.dbPath, inode, job }, (message) => {
    if (message.step !== undefined) return onStep(message.step);
    hasOutcome = true;
    resolve(message.outcome as JobOutcome<Name>);
  });
  return { outcome, ended: ended.then((error) => hasOutcome ? error : void reject(error)) };
}

/** See `JobThread.ended`. */
export function startCheckpointThread(dbPath: string, inode: bigint, idlePages?: number): Promise<Error | undefined> {
  return runThread({ dbPath, inode, idlePages }, () => {});
}

async function runThread(
  task: ThreadTask,
  onMessage: (message: { readonly step?: string; readonly outcome?: JobOutcome<JobName> }) => void,
): Promise<Error | undefined> {
  let worker: Worker | undefined;
  try {
    worker = startWorker(task);
    const end = Promise.withResolvers<Error | undefined>();
    worker.once("error", end.resolve);
    worker.on("message", ({ isDone, failure, ...message }) => {
      if (isDone) end.resolve(failure && Object.assign(new Error(), failure));
      else onMessage(message);
    });
    return await end.promise;
  } catch (error) {
    return error as Error;
  } finally {
    await worker?.terminate();
  }
}

function runWorker(task: ThreadTask, port: MessagePort): void {
  try {
    runTask(task, port);
    port.postMessage({ isDone: true });
  } catch (error) {
    // `postMessage` would drop an Error's codes.
    const { message, stack, errcode, code } = error as Error & { errcode?: number; code?: string };
    port.postMessage({ isDone: true, failure: { message, stack, errcode, code } });
  }
}

/** The job and the checkpoint share a connection, because each new one parses the whole schema. */
function runTask(task: ThreadTask, port: MessagePort): void {
  const { dbPath, job } = task;
  using db = openDatabase(dbPath, { busyTimeoutMs: job === undefined ? 0 : BUSY_TIMEOUT_MS });
  if (job !== undefined) {
    const onStep = (step: string) => port.postMessage({ step });
    port.postMessage({ outcome: runOnConnection(db, job, BUSY_TIMEOUT_MS, { onStep }) });
    disableBusyTimeout(db);
  }
  checkpoint(db, task);
}

/** Spares the main thread and the application's next commit from copying a WAL of the table's size. */
function checkpoint(db: Database, { inode, job, idlePages }: ThreadTask): void {
  if (db.inode !== inode) return;
  if (idlePages === undefined) checkpointLargeWal(db, job === undefined);
  else truncateIdleWal(db, idlePages);
}

const startWorker = defineThread("migration", import.meta.url, runWorker);
