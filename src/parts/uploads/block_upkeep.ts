/** Makes the local store hold the blocks that rows name, and no others for long. */
import { statSync } from "node:fs";
import { basename, dirname } from "node:path";
import { ARCHIVED_KEY, ARCHIVER_KEY } from "../../cluster/archive_progress.ts";
import { untilAborted } from "../../core/async.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { retryBroker } from "../../core/retry.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { readFreeBytes } from "../../runtime/free_space.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { readPositionFromFile } from "../../state/position.ts";
import { retryWhileBusy } from "./commits.ts";
import { Slots } from "./concurrency.ts";
import { readContent } from "./content.ts";
import type { SyncContext } from "./context.ts";
import type { Failures } from "./failures.ts";
import { convertFiles } from "./format.ts";
import { isFileError } from "./directories.ts";
import { RESERVED_BYTES } from "./space.ts";

/** Covers the way from a block to its row, and from a deletion to the nodes that lag. */
export const UNUSED_BLOCK_MS: number = 15 * 60_000;
/** Replaces that time while space is short. It spans several reminders of a running upload. */
export const SHORT_UNUSED_MS = 15_000;
const SHORT_SPACE_BYTES = 8 * RESERVED_BYTES;
/** Space also counts as short for this long after a file did not fit. */
const SHORTAGE_MS = 60_000;
/** An archiver renews its claim during an outage of the store too. After this time, the cluster has none. */
const ARCHIVER_SILENCE_MS = 3_600_000;
const UPKEEP_INTERVAL_MS = 300_000;
/** After a failure, and while another node converts files. */
const RETRY_INTERVAL_MS = 30_000;
/** The node gets to work after this many files. */
const BATCH_FILES = 200;

interface UnusedBlock {
  readonly since: number;
  /** The rows that named the block precede this sequence. */
  readonly sequence: number;
  /** A command that writes a block again changes this. */
  readonly mtimeMs: number;
}

export class BlockUpkeep {
  /** By file. */
  private unused = new Map<string, UnusedBlock>();
  private readonly removal = new Slots(1);
  private claim: { readonly until: number; readonly seenAt: number } | undefined;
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
    await this.removeUnused(UNUSED_BLOCK_MS, await this.readArchived(broker));
    await this.restoreMissing();
    await convertFiles(context, broker);
    await retryWhileBusy(context, () => tables.shrink());
    if (tables.listFilesToConvert().length === 0) this.dueAt = clock.now() + UPKEEP_INTERVAL_MS;
  }

  /** While space is short, unused blocks wait neither for nodes that lag nor for the archive. */
  async relieveDisk(hasUnwrittenFiles: boolean): Promise<void> {
    const { tables, blocks, clock } = this.context;
    const isShort = hasUnwrittenFiles || clock.now() - blocks.refusedAt < SHORTAGE_MS ||
      readFreeBytes(dirname(tables.path)) < SHORT_SPACE_BYTES;
    if (isShort && blocks.transit !== undefined) await this.removeUnused(SHORT_UNUSED_MS);
  }

  /** Returns the sequence up to which no archive needs blocks. */
  private async readArchived({ registry }: Broker): Promise<number> {
    const { clock, signal } = this.context;
    const { claim } = await untilAborted(ARCHIVER_KEY.get(registry), signal);
    if (claim === undefined) return Infinity;
    if (this.claim?.until !== claim.until) this.claim = { until: claim.until, seenAt: clock.now() };
    if (clock.now() - this.claim.seenAt > ARCHIVER_SILENCE_MS) return Infinity;
    return await untilAborted(ARCHIVED_KEY.get(registry), signal);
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

  async removeUnused(delayMs: number = UNUSED_BLOCK_MS, archived: number = Infinity): Promise<void> {
    using _slot = await this.removal.take();
    const { tables, blocks: { store, wanted, uploads }, lease, isReadOnly, clock, signal } = this.context;
    const used = tables.listBlockDigests();
    const [sequence = 0] = readPositionFromFile(tables.path).sequences;
    const earlier = this.unused;
    this.unused = new Map();
    for await (const file of store.listFiles()) {
      if (used.has(basename(file)) || wanted.has(basename(file))) continue;
      const [known, mtimeMs] = [earlier.get(file), readModificationTime(file)];
      this.unused.set(file, known?.mtimeMs === mtimeMs ? known : { since: clock.now(), sequence, mtimeMs });
    }
    for (const digest of [...wanted, ...[...uploads].flat()]) this.unused.delete(store.locate(digest));
    wanted.clear();
    const expired = [...this.unused].filter(([, one]) =>
      clock.now() - one.since >= delayMs && one.sequence <= archived
    );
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
        const digest = sha256Hex(block);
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
