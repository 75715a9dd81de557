/** Records imports in the replicated database, so that a restore can tell a file that was not stored yet from no file. */
import { readNodeReports } from "../../cluster/node_directory.ts";
import { untilAborted } from "../../core/async.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { type ImportRecord, rootOf } from "./sqlite/file_tables.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import { writeWhenFree } from "./commits.ts";
import type { SyncContext } from "./context.ts";
import type { Failures } from "./failures.ts";
import type { LocalChanges } from "./local_changes.ts";

const ADDED_FILES_MESSAGE = "adding files that only this node has; if the cluster had deleted them, delete them again";
const MAX_LOGGED_PATHS = 100;

export class ImportRecords {
  private running: ImportRecord[] = [];

  constructor(
    private readonly context: SyncContext,
    private readonly nodeId: string,
    private readonly changes: LocalChanges,
    private readonly uncaptured: Failures,
  ) {}

  /** Call it after the first scan, before any file is captured or applied. */
  async begin(): Promise<void> {
    const { changes, nodeId: node, context: { directories, tables, placed, held, random, isReadOnly, log } } = this;
    if (isReadOnly) return;
    this.running = tables.listImports().filter((one) => one.node === node && !one.hasEnded);
    for (const directory of directories.roots.keys()) {
      const isUnstored = (path: string) =>
        rootOf(path) === directory && !held.has(path) && tables.find(path) === undefined &&
        changes.stat(path)?.isFile();
      if (!changes.backlog.keys().some(isUnstored) || placed.listVersions(directory).size > 0) continue;
      if (tables.listVersions().keys().some((path) => rootOf(path) === directory)) {
        const paths = changes.backlog.keys().filter(isUnstored).toArray();
        log.warn(ADDED_FILES_MESSAGE, { files: paths.length, paths: paths.slice(0, MAX_LOGGED_PATHS).join(", ") });
      }
      this.running.push({ directory, node, id: bytesToHex(random.bytes(8)), hasEnded: false });
    }
    await this.update();
  }

  /** Ends the imports that have no file left, and writes the others again if a rewind has undone them. */
  async update(): Promise<void> {
    const { changes, uncaptured, context: { tables } } = this;
    for (const record of this.running) {
      const isInside = (path: string) => rootOf(path) === record.directory;
      const hasEnded = !changes.backlog.keys().some((path) => isInside(path) && !uncaptured.has(path)) &&
        !uncaptured.listWithCode(["ENOSPC"]).some(isInside);
      if (tables.listImports().find(({ id }) => id === record.id)?.hasEnded !== hasEnded) {
        await writeWhenFree(this.context, () => tables.putImport({ ...record, hasEnded }));
      }
      if (hasEnded) this.running = this.running.filter((other) => other !== record);
    }
  }

  /** Ends the imports that no node continues, as after `marmot forget`. They would mark every later backup. */
  async endAbandoned({ registry }: Broker): Promise<void> {
    const { tables, isReadOnly, signal } = this.context;
    const open = tables.listImports().filter(({ id, hasEnded }) =>
      !hasEnded && !this.running.some((own) => own.id === id)
    );
    if (open.length === 0 || isReadOnly) return;
    const others = (await untilAborted(readNodeReports(registry), signal)).filter(({ id }) => id !== this.nodeId);
    for (const record of open.filter(({ node }) => !others.some(({ id }) => id === node))) {
      await writeWhenFree(this.context, () => tables.putImport({ ...record, hasEnded: true }));
    }
  }
}
