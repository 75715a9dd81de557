/**
 * Finds the pending entries that the cluster has or may have accepted, for a resync that skips their messages.
 * Publishing them again would undo later changes on every node. See docs/internals/repair.md.
 */
import { existsSync } from "node:fs";
import { join } from "node:path";
import type { VersionVector } from "../cluster/version_vector.ts";
import type { ChangeStream } from "../core/change_stream_interface.ts";
import type { Database } from "../core/database_interface.ts";
import type { Problems } from "../core/problems.ts";
import { LocalEntries } from "../replication/apply/acknowledgements.ts";
import type { ApplyTransaction } from "../replication/apply/transaction.ts";
import type { Engine } from "../replication/engine.ts";
import type { Replication } from "../replication/replication.ts";
import { findLaterChanges } from "../replication/stream/read_ahead.ts";
import type { ChangeLog } from "../sqlite/changelog/change_log.ts";
import { deleteAccounts } from "../sqlite/changelog/sum_debts.ts";
import { OP_WITHDRAWN } from "../sqlite/changelog/update_classifier.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { listStrayEntries } from "../sqlite/image/stray_entries.ts";
import { type CaptureGap, readGaps } from "../sqlite/metadata/capture_gaps.ts";
import { readPendingMigration } from "../sqlite/metadata/pending_migration.ts";
import {
  type LogEnd,
  type OldChanges,
  readOldChanges,
  readSentLimits,
  readUnsentEntries,
  writeOldChanges,
  writeUnsentEntries,
} from "../sqlite/metadata/unsent_entries.ts";
import type { SentFrame, SentLog } from "../state/sent_log.ts";
import { DISCARDED_FILE } from "../state/set_aside.ts";
import type { LastAccepted } from "../wire/acceptance.ts";
import { readFrameSeqs } from "../wire/frame_codec.ts";
import { SkippedBlobs } from "./skipped_blobs.ts";

/** The last message that the cluster has accepted from this node, by shard. */
export type OwnAccepted = readonly (LastAccepted | undefined)[];

const listEpochs = (accepted: OwnAccepted): number[] => accepted.map((last) => last?.epoch ?? 0);

function readBatches(sentLog: SentLog, accepted: LastAccepted | undefined): SentFrame[] {
  const parts = sentLog.readAccepted(accepted);
  return parts.slice(0, parts.findLastIndex(({ last }) => last) + 1);
}

/** Returns true if a later batch has passed an entry that is still pending, as it does after giving it a new stamp. */
function hasPassedEntry(
  { nodeId, applier, mapping, sentLogs }: Engine,
  [accepted]: OwnAccepted,
  isOlderCopy: boolean,
): boolean {
  const isSameEpoch = accepted?.epoch === applier.getLastAccepted(0, nodeId)?.epoch;
  if (sentLogs.length > 1 || (isSameEpoch && !isOlderCopy)) return false;
  return readBatches(sentLogs[0]!, accepted).flatMap(({ frame }) => readFrameSeqs(frame)).some(({ table, seqs }) =>
    mapping.logs.get(fold(table))?.readEntries(0, seqs.at(-1) ?? 0).some(({ op }) => op < OP_WITHDRAWN)
  );
}

function hasRecordOf({ nodeId, applier, sentLogs }: Engine, accepted: OwnAccepted): boolean {
  return sentLogs.every((log, shard) => log.covers(applier.getLastAccepted(shard, nodeId), accepted[shard]));
}

function skipsTicket({ nodeId, applier }: Engine, accepted: OwnAccepted): boolean {
  const [known, latest] = [applier.getLastAccepted(0, nodeId)?.lease, accepted[0]?.lease];
  return latest !== undefined && (latest.ticket > (known?.ticket ?? 0) || (known?.use != null && latest.use === null));
}

/** Returns true if the stream shows that a node has published no changes after `sequence`. */
async function isSilentAfter(stream: ChangeStream, sequence: number, node: string): Promise<boolean> {
  if (stream.read === undefined || await findLaterChanges(stream, sequence, node) > 0) return false;
  const { firstSequence, lastSequence } = await stream.state();
  return firstSequence <= sequence + 1 && sequence <= lastSequence;
}

export class PublishedEntries {
  private isOlderCopy = false;
  /** If entries were pending at the start, this node's last message that its file had applied, by shard. */
  pendingAfter: readonly VersionVector[] = [];
  /** Later entries were written under this process, so no other copy of the file has them. */
  private endsAtOpen: readonly LogEnd[] = [];
  /** The same for the inserts without triggers, by the ID of their gap. Clear it once they are set aside. */
  gapEnds = new Map<string, string | undefined>();
  private previousLogs: Engine["sentLogs"] = [];

  constructor(private readonly folder: string, private readonly problems: Problems) {}

  /**
   * Call it before a session publishes.
   * @param isSameFile true if the previous session has ended only to let the resync run
   */
  noteOpened(db: Database, { engine, inCommitWindow }: Replication, isSameFile: boolean, isOlderCopy: boolean): void {
    const { nodeId: node, applier, mapping, sentLogs } = engine;
    // The data directory of an older copy knows of later epochs.
    const epochs = sentLogs.map((log, shard) =>
      Math.max(...listEpochs([applier.getLastAccepted(shard, node), isOlderCopy ? log.read().at(-1) : undefined]))
    );
    const hasPublished = readSentLimits(db, node, epochs) === undefined;
    // An older copy also reaches later epochs by reading the messages of its original.
    const hasNewEpoch = hasPublished && this.previousLogs.some(({ hasMarker }) => hasMarker);
    if (isSameFile && !hasNewEpoch) return void (this.previousLogs = sentLogs);
    const ends = [...mapping.logs].filter(([, log]) => log.lowest() !== undefined).map(([table, log]) => {
      const seq = log.highest();
      return { table, seq, stamp: String(log.readStamp(seq) ?? "") };
    });
    this.endsAtOpen = ends;
    const stored = readUnsentEntries(db, node, epochs);
    this.isOlderCopy = isOlderCopy || stored?.isOlderCopy === true;
    this.gapEnds = new Map(
      readGaps(db).map(({ id, table }) => [id, engine.applier.uncaptured.getRows(table)?.readEnd()]),
    );
    this.pendingAfter = ends.length === 0 ? [] : sentLogs.map((_, shard) => {
      const { nonce = "", epoch = 0, number = 0 } = applier.getLastAccepted(shard, node) ?? {};
      return { [node]: { nonce, epoch, number } };
    });
    // An interrupted resync may have recorded earlier ends, which these would override.
    if ((hasPublished || (isOlderCopy && stored !== undefined)) && readOldChanges(db) === null) {
      inCommitWindow(() => writeUnsentEntries(db, { node, epochs, ends, ...stored, isOlderCopy }));
    }
    this.previousLogs = sentLogs;
  }

  /**
   * Adopts the ends from an interrupted resync, and returns the record for this one. Only the streams can tell a restart
   * from the restore of a backup that was taken during that resync.
   */
  async resume(stored: OldChanges | null, node: string, streams: readonly ChangeStream[]): Promise<OldChanges> {
    const sequences = await Promise.all(streams.map(async (stream) => (await stream.state()).lastSequence));
    const isValid = (stream: ChangeStream, shard: number) => isSilentAfter(stream, stored!.sequences[shard]!, node);
    if (stored?.node === node && !(await Promise.all(streams.map(isValid))).includes(false)) {
      this.endsAtOpen = stored.ends;
      this.gapEnds = new Map(stored.gapEnds.map(([id, end]) => [id, end ?? undefined]));
      this.isOlderCopy ||= stored.isOlderCopy;
    }
    return { node, sequences, ends: this.endsAtOpen, gapEnds: [...this.gapEnds], isOlderCopy: this.isOlderCopy };
  }

  /** Deletes the entries of the accepted batches that the sent logs list, and reports their unchecked conflicts. */
  acknowledge(
    { sentLogs, mapping, applier }: Engine,
    accepted: OwnAccepted,
    copy: Database,
    work: ApplyTransaction,
  ): void {
    const [tables, blobs] = [new Set<string>(), new SkippedBlobs(mapping, copy)];
    for (const [shard, sentLog] of sentLogs.entries()) {
      for (const { frame } of readBatches(sentLog, accepted[shard])) {
        const entries = new LocalEntries(mapping, frame);
        for (const [log, { seqs }] of entries.logs) {
          blobs.settle(log, seqs, applier.cursor(shard).time);
          work.sums.skip(mapping, log, seqs);
          work.discardEntries(log, seqs);
          tables.add(log.shape.table);
        }
      }
    }
    if (tables.size > 0) this.problems.recordEvent("conflictsUnchecked", { tables: [...tables].join(", ") });
  }

  /** Returns the newest entry of each log that may be in an accepted message of which this node has no record. */
  findDoubtful(db: Database, engine: Engine, accepted: OwnAccepted): Map<ChangeLog, number> {
    const { nodeId, mapping } = engine;
    const doubtful = new Map<ChangeLog, number>();
    const isKnown = hasRecordOf(engine, accepted) && this.findDoubtfulGaps(db, engine, accepted).length === 0;
    // A sidecar takes a ticket to publish an image, whose entries the sent log does not list.
    const maySkipImage = this.isOlderCopy && !engine.installed.usesLease && skipsTicket(engine, accepted);
    // Nor does it list the entries that the file's original has discarded with a migration.
    const mayBeDiscarded = this.isOlderCopy && existsSync(join(this.folder, DISCARDED_FILE));
    const ends = isKnown && !maySkipImage && !mayBeDiscarded && !hasPassedEntry(engine, accepted, this.isOlderCopy)
      ? []
      : readSentLimits(db, nodeId, listEpochs(accepted)) ?? this.endsAtOpen;
    for (const [name, log] of mapping.logs) {
      const end = ends.find(({ seq, stamp }) => String(log.readStamp(seq)) === stamp) ??
        ends.find(({ table }) => table === name);
      if (end !== undefined && (log.lowest() ?? Infinity) <= end.seq) doubtful.set(log, end.seq);
    }
    return doubtful;
  }

  /** Lists the gaps whose inserts the file's original may have published, in its image or in the epoch after another. */
  findDoubtfulGaps(db: Database, engine: Engine, accepted: OwnAccepted): CaptureGap[] {
    const skipsEpoch = (accepted[0]?.epoch ?? 0) > (engine.applier.getLastAccepted(0, engine.nodeId)?.epoch ?? 0);
    const mayBePublished = skipsTicket(engine, accepted) || (skipsEpoch && readPendingMigration(db) !== undefined);
    const isDoubtful = mayBePublished && (this.isOlderCopy || !hasRecordOf(engine, accepted));
    return isDoubtful ? readGaps(db).filter(({ id }) => this.gapEnds.has(id)) : [];
  }

  /** Returns the later entries that must be set aside too, by folded table name. */
  findStray(db: Database, engine: Engine, accepted: OwnAccepted, snapshot: Database): [string, number[]][] {
    const [ends, gaps] = [this.findDoubtful(db, engine, accepted), this.findDoubtfulGaps(db, engine, accepted)];
    return Array.from(engine.mapping.logs, ([name, log]) => {
      const gap = gaps.some(({ table }) => table === name) ? engine.applier.uncaptured.getRows(name) : undefined;
      return [name, gap || ends.has(log) ? listStrayEntries(snapshot, log, ends.get(log) ?? 0, gap) : []];
    });
  }

  /** Deletes the doubtful entries. If the resync is interrupted, the next one keeps all that remain. */
  discardDoubtful(db: Database, engine: Engine, accepted: OwnAccepted, work: ApplyTransaction): void {
    for (const [log, end] of this.findDoubtful(db, engine, accepted)) {
      const seqs = Array.from(log.readEntries(0, end), ({ seq }) => seq);
      engine.mapping.blobs.discard(log, seqs);
      work.discardEntries(log, seqs);
    }
    for (const { id, table } of this.findDoubtfulGaps(db, engine, accepted)) {
      engine.applier.uncaptured.getRows(table)?.saveEnd(this.gapEnds.get(id));
    }
    // The debts of an older copy may have been paid too.
    deleteAccounts(db);
    const stored = readOldChanges(db);
    writeOldChanges(db, stored && { ...stored, ends: [], gapEnds: [] });
    writeUnsentEntries(db, { node: engine.nodeId, epochs: listEpochs(accepted), ends: [] });
  }
}
