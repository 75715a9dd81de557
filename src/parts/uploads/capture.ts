/** Writes local changes of files into the replicated database, as an application would. */
import { randomBytes } from "node:crypto";
import type { Stats } from "node:fs";
import { dirname } from "node:path";
import { assertInvariant, EXIT, MarmotError } from "../../core/errors.ts";
import { syncDirectorySoon } from "../../runtime/atomic_file.ts";
import { readFreeBytes } from "../../runtime/free_space.ts";
import { CHUNK_BYTES, type StoredFile } from "./sqlite/file_tables.ts";
import type { PlacedFile } from "./sqlite/placed_files.ts";
import { BLOCK_BYTES } from "./block_store.ts";
import { findKnown } from "./apply.ts";
import { BlockUpload } from "./block_upload.ts";
import { writeWhenFree } from "./commits.ts";
import { batchCalls } from "./concurrency.ts";
import { ChangedError, chooseRowMode, readContent } from "./content.ts";
import type { SyncContext } from "./context.ts";
import { fingerprintFile, parseFingerprint, SkippedError } from "./directories.ts";
import type { Source } from "./live_databases.ts";
import { hasOtherOwner } from "./ownership.ts";
import { listRecordedVersions } from "./request_records.ts";
import { requireRoom, requireStorableSize, RESERVED_BYTES } from "./space.ts";

/** Bounds the change log and the batches that other nodes apply. */
const MAX_UNCONFIRMED_BYTES = 4 * BLOCK_BYTES;

export interface CaptureOptions {
  /** The file was written. Its timestamps are too coarse to show every write. */
  readonly wasWritten: boolean;
  /** The most that the capture may do to the cluster's files. */
  readonly limit: "add" | "replace" | "delete";
  /** The row follows soon, so the last part of the content can wait in memory and share its transaction. */
  readonly defersLastPart: boolean;
}

/** Content that is ready for its row. */
interface Content {
  readonly digest: string;
  /** Writes the last part. Returns false if the earlier ones may have been deleted. */
  complete(): boolean;
}

/** A change of one path that lacks only its row. It must be committed or discarded under the path's lock. */
export interface StagedChange {
  readonly path: string;
  readonly previous: StoredFile | undefined;
  /** Undefined for a deletion. */
  readonly stored: StoredFile | undefined;
  /** See `Content.complete`. Absent once that part is written. */
  complete?: (() => boolean) | undefined;
  /** Updates the path's record after the commit. */
  record(): void;
}

export type Staging = StagedChange | "unchanged" | "exceeds limit";

export class FileCapture {
  private readonly versionPrefix: string;
  private readonly versionsInProgress = new Set<string>();
  private unusedVersions = new Set<string>();
  private unconfirmedBytes = 0;
  private readonly provisional = new Set<StoredFile>();
  /** Concurrent captures share a transaction and its sync. */
  private readonly write = batchCalls(async (changes: readonly (() => void)[]) => {
    const results = await writeWhenFree(this.context, () => changes.map((change) => change()));
    // If the record outlived the row, the file would count as deleted by another node.
    this.context.tables.sync();
    return results;
  });

  constructor(private readonly context: SyncContext, nodeId: string) {
    this.versionPrefix = nodeId.slice(0, 12);
    context.tables.leaveCheckpointsToNode();
  }

  /**
   * Stores the content of a changed file, which no other node uses before the commit.
   * @throws ChangedError if the file changes meanwhile, or if its row has not been applied
   */
  async stage(path: string, { wasWritten, limit, defersLastPart }: CaptureOptions): Promise<Staging> {
    const { directories, databases, tables, placed } = this.context;
    if (hasOtherOwner(this.context, path)) return "unchanged";
    const location = directories.locateFile(path);
    const { file, stats, parent, volume } = location;
    const known = findKnown(this.context, path, location);
    const previous = tables.find(path);
    if (previous?.version !== known?.version) throw new ChangedError();
    if (stats === undefined) {
      if (known === undefined && path.includes("\uFFFD")) throw new SkippedError("its name is not UTF-8; rename it");
      if (known === undefined) return "unchanged";
      if (limit !== "delete") return "exceeds limit";
      await syncDirectorySoon(parent);
      return { path, previous, stored: undefined, record: () => placed.forget(path) };
    }
    const fingerprint = fingerprintFile(file, stats);
    if (fingerprint === known?.fingerprint && !wasWritten) return "unchanged";
    if (previous !== undefined && limit === "add") return "exceeds limit";
    let staging: Staging = "unchanged";
    await databases.read(path, { file, stats }, known, async (source) => {
      requireStorableSize(source.stats.size);
      await syncDirectorySoon(parent);
      const isSkipped = known?.state === "skipped";
      if (await this.isStored(source, previous, known)) {
        const isProvisional = databases.findFirstVersion(path, known!) !== undefined;
        const state = isSkipped && !isProvisional ? "confirmed" : known!.state;
        return placed.put(path, { ...known!, fingerprint, state });
      }
      await source.requireReplaceable?.();
      const { stored, complete } = await this.storeContent(path, source, previous, defersLastPart);
      const record = () => {
        const state = known === undefined ? "added" : known.state === "confirmed" ? "replaced" : known.state;
        if (source.requireReplaceable && (known === undefined || isSkipped)) databases.recordFirstVersion(stored);
        placed.put(path, { ...stored, fingerprint, volume, state });
        this.provisional.add(stored);
      };
      staging = { path, previous, stored, complete, record };
    });
    return staging;
  }

  /**
   * Changes the rows in one transaction, and deletes the content that they had. Returns the changes that it has made,
   * and discards the others, whose rows another node has changed first or which have been reverted.
   * @param lost once it is aborted, no row is written, because a rewind might not cover it
   * @param extend runs more statements in the transaction
   */
  async commit(
    changes: readonly StagedChange[],
    lost: AbortSignal | undefined,
    extend?: () => void,
  ): Promise<StagedChange[]> {
    const { tables, placed } = this.context;
    if (changes.length === 0) return [];
    let [committed, unfinished]: [StagedChange[], StoredFile[]] = [[], []];
    await this.write(() => {
      if (lost?.aborted) return;
      committed = changes.filter((change) => this.isReady(change));
      for (const { path, stored } of committed) {
        if (stored === undefined) tables.delete(path);
        else tables.put(stored);
      }
      unfinished = committed.flatMap(({ previous }) =>
        previous && tables.deleteChunks(previous.version) ? previous : []
      );
      extend?.();
    });
    if (committed.length === 0) lost?.throwIfAborted();
    placed.batch(() => committed.forEach((change) => change.record()));
    for (const { stored } of committed) if (stored !== undefined) this.versionsInProgress.delete(stored.version);
    for (const { version } of unfinished) await this.deleteChunks(version);
    return committed;
  }

  /**
   * Completes the content of the changes, and calls `describe` in that transaction. Returns false without calling it if
   * one cannot be committed, as after its blocks have expired. The changes must then be discarded.
   */
  async prepare(
    changes: readonly StagedChange[],
    lost: AbortSignal | undefined,
    describe: () => void,
  ): Promise<boolean> {
    // No path's record changes, so the sync that precedes every publication is early enough.
    const isPrepared = await writeWhenFree(this.context, () => {
      if (lost?.aborted || !changes.every((change) => this.isReady(change))) return false;
      describe();
      return true;
    });
    lost?.throwIfAborted();
    if (isPrepared) { for (const change of changes) change.complete = undefined; }
    return isPrepared;
  }

  /** Deletes the content of those changes that were not committed, unless the record of a request names it. */
  async discard(changes: readonly StagedChange[]): Promise<void> {
    const { tables, signal } = this.context;
    const versions = changes.flatMap(({ stored }) => stored?.version ?? []);
    const left = new Set(versions.filter((version) => this.versionsInProgress.delete(version)));
    if (left.size === 0 || signal.aborted) return;
    for (const version of left.difference(listRecordedVersions(tables))) await this.deleteChunks(version);
  }

  /** Call it in a transaction, because it completes the content. */
  private isReady({ path, previous, stored, complete }: StagedChange): boolean {
    const { tables, placed, held } = this.context;
    // The change may have been reverted since it was staged.
    const isCurrent = [tables.find(path), placed.find(path)].every((one) => one?.version === previous?.version);
    if (!isCurrent || held.has(path)) return false;
    return stored === undefined || (complete?.() ?? tables.hasContent(stored));
  }

  private async isStored(source: Source, previous?: StoredFile, known?: PlacedFile): Promise<boolean> {
    const { file, stats } = source;
    if (previous?.size !== stats.size || previous.mode !== chooseRowMode(stats, previous)) return false;
    // This file system may have rounded the row's time.
    const knownTimes = [previous.modifiedMs, parseFingerprint(known?.fingerprint ?? "").mtimeMs];
    // A checkpoint changes only the time of a database, possibly after another node has taken the lease.
    const mayBeEqual = source.requireReplaceable !== undefined || knownTimes.includes(Math.floor(stats.mtimeMs));
    return mayBeEqual && await readContent(file, stats, this.context.signal) === previous.digest;
  }

  /** Deletes the row and the record of a path that has another owner now, and leaves its file alone. */
  async disown(stored: StoredFile): Promise<void> {
    const { tables, placed } = this.context;
    const { path, version } = stored;
    let isCurrent = false;
    await this.write(() => {
      isCurrent = tables.find(path)?.version === version;
      if (isCurrent) tables.delete(path);
    });
    if (!isCurrent) return;
    placed.forget(path);
    await this.deleteChunks(version);
  }

  /** Lets a request's change of a file replace a stored version that this node has failed to write. */
  supersede(path: string): void {
    const { directories, tables, placed } = this.context;
    const location = directories.locateFile(path);
    const { file, stats, volume } = location;
    if ((stats && fingerprintFile(file, stats)) === findKnown(this.context, path, location)?.fingerprint) return;
    const stored = tables.find(path);
    if (stored === undefined) placed.forget(path);
    else placed.put(path, { ...stored, fingerprint: "", volume, state: "confirmed" });
  }

  get hasProvisional(): boolean {
    return this.provisional.size > 0;
  }

  /** Waits until the broker has stored everything that was captured. */
  async confirm(): Promise<void> {
    const { placed, tables, lease, signal } = this.context;
    const files = [...this.provisional];
    await lease.confirmUnleased(signal);
    signal.throwIfAborted();
    this.unconfirmedBytes = 0;
    placed.batch(() => {
      for (const file of files) {
        const { path, version } = file;
        const known = this.provisional.delete(file) ? placed.find(path) : undefined;
        // A rewind or a conflict may have discarded the row instead.
        const isStored = tables.find(path)?.version === version;
        if (known?.version === version && isStored) placed.put(path, { ...known, state: "confirmed" });
      }
    });
  }

  /**
   * Deletes the chunks that a crash or a lost conflict left, once two calls have found them unused. Only their origin
   * knows that no row will follow them.
   */
  async deleteUnusedChunks(): Promise<void> {
    const { tables } = this.context;
    const unused = new Set(tables.listUnusedVersions(this.versionPrefix));
    const earlier = this.unusedVersions;
    this.unusedVersions = unused.difference(this.versionsInProgress.union(listRecordedVersions(tables)));
    for (const version of this.unusedVersions.intersection(earlier)) await this.deleteChunks(version);
  }

  private async storeContent(
    path: string,
    { file, stats }: Source,
    previous: StoredFile | undefined,
    defersLastPart: boolean,
  ): Promise<{ stored: StoredFile; complete?: () => boolean }> {
    const version = this.versionPrefix + randomBytes(10).toString("hex");
    this.versionsInProgress.add(version);
    try {
      const { digest, complete } = await this.storeBlocks(version, file, stats, previous) ??
        await this.storeChunks(version, file, stats);
      const [size, mode] = [stats.size, chooseRowMode(stats, previous)];
      const stored = { path, version, size, digest, mode, modifiedMs: Math.max(0, Math.floor(stats.mtimeMs)) };
      if (defersLastPart) return { stored, complete };
      if (!await writeWhenFree(this.context, complete)) throw new ChangedError();
      return { stored };
    } catch (error) {
      this.versionsInProgress.delete(version);
      if (!this.context.signal.aborted) await this.deleteChunks(version);
      throw error;
    }
  }

  /** Returns undefined if the file belongs in chunks. */
  private async storeBlocks(
    version: string,
    file: string,
    stats: Stats,
    previous: StoredFile | undefined,
  ): Promise<Content | undefined> {
    const { tables, log, signal } = this.context;
    if (stats.size <= CHUNK_BYTES || !tables.isUpgraded) return undefined;
    // Chunks can use half the reserve of a disk that is nearly full.
    if (stats.size <= BLOCK_BYTES && readFreeBytes(dirname(tables.path)) < 2 * RESERVED_BYTES) return undefined;
    using upload = new BlockUpload(this.context, stats.size, new Set(previous && tables.findBlocks(previous.version)));
    try {
      const digest = await readContent(file, stats, signal, (block) => upload.add(block));
      await upload.finish();
      assertInvariant(upload.digests.length === Math.ceil(stats.size / BLOCK_BYTES), "a row follows all of its blocks");
      return { digest, complete: () => (tables.putBlocks(version, upload.digests), upload.isFresh) };
    } catch (error) {
      if (signal.aborted || !(error instanceof MarmotError) || error.exitCode !== EXIT.broker) throw error;
      // A NATS account may not allow an object store. The conversion tries again later, and reports that.
      log.debug("storing a file in chunks", { file, reason: error.message });
      return undefined;
    }
  }

  private async storeChunks(version: string, file: string, stats: Stats): Promise<Content> {
    const { tables, signal } = this.context;
    const { size } = stats;
    requireRoom(dirname(tables.path), size, tables.path);
    if (size > BLOCK_BYTES) {
      // The database and this node's broker each need a copy.
      this.context.blocks.requireSpace(2 * size);
      // Reading a large file twice is cheaper than publishing parts of one that is still being written.
      await readContent(file, stats, signal);
    }
    let last: Uint8Array = new Uint8Array();
    const digest = await readContent(file, stats, signal, async (piece, offset) => {
      while (this.unconfirmedBytes >= MAX_UNCONFIRMED_BYTES) await this.confirm();
      this.unconfirmedBytes += piece.length;
      if (offset + piece.length === size) last = piece;
      else await writeWhenFree(this.context, () => tables.addChunks(version, offset, piece));
    });
    const complete = () => {
      tables.addChunks(version, size - last.length, last);
      // A rewind may have undone the earlier pieces.
      return size === last.length || tables.hasAllChunks(version, size);
    };
    return { digest, complete };
  }

  private async deleteChunks(version: string): Promise<void> {
    const { tables, clock, signal } = this.context;
    // A rewind or a restore can bring the file back between two batches.
    while (await writeWhenFree(this.context, () => !tables.isUsed(version) && tables.deleteChunks(version))) {
      await clock.sleep(0, signal);
    }
  }
}
