/** Makes the local store hold the blocks that rows name, and no others for long. */
import { rmSync, statSync } from "node:fs";
import { basename } from "node:path";
import type { Broker } from "../core/broker_interface.ts";
import { retryBroker } from "../core/retry.ts";
import { digestOf } from "../state/block_store.ts";
import { retryWhileBusy } from "./commits.ts";
import { readContent } from "./content.ts";
import type { SyncContext } from "./context.ts";
import type { Failures } from "./failures.ts";
import { convertFiles } from "./format.ts";
import { isFileError } from "./local_changes.ts";

/** Covers the way from a block to its row, and from a deletion to the nodes that lag and to the backup. */
export const UNUSED_BLOCK_MS: number = 15 * 60_000;
const UPKEEP_INTERVAL_MS = 300_000;
/** After a failure, and while another node converts files. */
const RETRY_INTERVAL_MS = 30_000;
/** The node gets to work after this many files. */
const BATCH_FILES = 200;

export class BlockUpkeep {
  /** By file. A command that writes a block again changes its modification time. */
  private unused = new Map<string, { readonly since: number; readonly mtimeMs: number }>();
  private dueAt = -Infinity;
  private lastRun = Promise.resolve();

  constructor(private readonly context: SyncContext, private readonly failures: Failures) {}

  /** Until the next run is due, it settles like the last one. */
  runIfDue(broker: Broker): Promise<void> {
    const { tables, clock, signal } = this.context;
    if (!tables.isUpgraded || clock.now() < this.dueAt) return this.lastRun;
    this.dueAt = clock.now() + RETRY_INTERVAL_MS;
    return this.lastRun = retryBroker(() => this.run(broker), clock, signal);
  }

  private async run(broker: Broker): Promise<void> {
    const { context, context: { blocks, tables, clock } } = this;
    await blocks.transit?.release();
    await this.removeUnused();
    await this.restoreMissing();
    await convertFiles(context, broker);
    await retryWhileBusy(context, () => tables.shrink());
    if (tables.listFilesToConvert().length === 0) this.dueAt = clock.now() + UPKEEP_INTERVAL_MS;
  }

  /** Gets the missing blocks of files that are in place, as after a conversion or a join with copied uploads. */
  async restoreMissing(): Promise<void> {
    const { tables, blocks, placed, clock, signal } = this.context;
    const repaired = new Set(this.failures.paths);
    for (const [index, [path, version]] of tables.listFilesInBlocks().entries()) {
      if (index % BATCH_FILES === 0) await clock.sleep(0, signal);
      const missing = tables.findBlocks(version)?.filter((digest) => !blocks.store.has(digest)) ?? [];
      if (missing.length === 0 || placed.find(path)?.version !== version) continue;
      try {
        await this.copyFromFile(path, new Set(missing));
        await blocks.obtain(missing);
      } catch (error) {
        if (!isFileError(error)) throw error;
        this.failures.add(path, error);
        repaired.delete(path);
      }
    }
    for (const path of repaired) this.failures.delete(path);
    this.failures.report();
  }

  async removeUnused(): Promise<void> {
    const { tables, blocks: { store, wanted }, lease, isReadOnly, clock, signal } = this.context;
    const used = tables.listBlockDigests();
    const earlier = this.unused;
    this.unused = new Map();
    for await (const file of store.listFiles()) {
      if (used.has(basename(file)) || wanted.has(basename(file))) continue;
      const [known, mtimeMs] = [earlier.get(file), readModificationTime(file)];
      this.unused.set(file, known?.mtimeMs === mtimeMs ? known : { since: clock.now(), mtimeMs });
    }
    for (const digest of wanted) this.unused.delete(store.locate(digest));
    wanted.clear();
    const expired = [...this.unused].filter(([, { since }]) => clock.now() - since >= UNUSED_BLOCK_MS);
    if (expired.length === 0) return;
    // A rewind could bring back a row that this node has deleted, and the stream may have a row that it lacks.
    if (!isReadOnly) await lease.confirmUnleased(signal);
    if (!await lease.catchUp({ isFresh: true, signal })) return;
    const current = tables.listBlockDigests();
    for (const [index, [file, { mtimeMs }]] of expired.entries()) {
      if (index % BATCH_FILES === 0) await clock.sleep(0, signal);
      if (current.has(basename(file)) || wanted.has(basename(file))) continue;
      if (readModificationTime(file) === mtimeMs) rmSync(file, { force: true });
    }
  }

  private async copyFromFile(path: string, missing: Set<string>): Promise<void> {
    const { directories, blocks, log, signal } = this.context;
    try {
      const { file, stats } = directories.locateFile(path);
      if (stats === undefined) return;
      await readContent(file, stats, signal, async (block) => {
        const digest = digestOf(block);
        if (missing.delete(digest)) await blocks.save(digest, block);
      });
    } catch (error) {
      if (!isFileError(error)) throw error;
      log.debug("cannot take blocks from their file; asking the cluster", { path, error: String(error) });
    }
  }
}

function readModificationTime(file: string): number {
  return statSync(file, { throwIfNoEntry: false })?.mtimeMs ?? NaN;
}
