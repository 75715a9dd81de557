/**
 * Backs up Marmot's internal tables to the data directory and restores them if they are dropped. Schema tools drop them
 * because they are not in the application's model.
 */
import { closeSync, existsSync, openSync, writeSync } from "node:fs";
import { join } from "node:path";
import type { Database } from "../core/database_interface.ts";
import { SLOW_WRITE_DELAY_MS } from "../core/defaults.ts";
import { errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import { PRIVATE_FILE_MODE, readIfExists } from "../runtime/files.ts";
import { type NodePlace } from "./data_directory.ts";
import { identifyBoot } from "./lock_holder.ts";
import { LostEntries } from "./lost_entries.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { isReplaced, openDatabase, type SqliteProblem, sqliteProblem } from "../sqlite/driver/connection.ts";
import {
  hasLostTables,
  type RecentState,
  restoreInternalTables,
  type ShardPosition,
} from "../sqlite/install/restore_internal_tables.ts";
import { backUpInternalTables } from "../sqlite/install/copy_internal_tables.ts";
import type { LastAccepted } from "../wire/acceptance.ts";
import { bytesToHex } from "../wire/bytes.ts";
import { OriginMap } from "../wire/origin_map.ts";
import { hasInternalTables, readMetadata } from "../sqlite/catalog/internal_tables.ts";
import { listGoChangeLogs } from "../sqlite/changelog/go_change_log.ts";
import { formatCommand } from "../core/format.ts";

/** Minimum interval between backups while cursors advance. A schema change causes an immediate backup. */
const BACKUP_INTERVAL_MS = 10_000;
/** Cursors that positions.json has are worth a backup only after a long pause, or at this age. */
const MAX_CURSOR_AGE_MS = 10 * SLOW_WRITE_DELAY_MS;
/** The interval is at least this multiple of the last backup's duration, which limits backups to 1% of the time. */
const BACKUP_PAUSE_FACTOR = 100;

/** Errors that the caller retries at startup. */
const TRANSIENT_PROBLEMS: readonly SqliteProblem[] = ["busy", "full", "input/output"];

const RESTORED_WARNING =
  "restored Marmot's internal tables after a tool dropped them; each table will be compared with another node's. " +
  "Unpublished writes to rows with other recent changes may be lost. " +
  "Configure the tool to ignore tables whose names start with __marmot__ (see docs/guide/prepare.md)";

export function backupPath({ folder }: NodePlace): string {
  return join(folder, "tables.db");
}

/** Identifies the node that last used the data directory, unless its backup is missing or damaged. */
export function readFormerNode(place: NodePlace): { id: string; cluster: string; shards: number } | undefined {
  if (!existsSync(backupPath(place))) return undefined;
  try {
    using saved = openDatabase(backupPath(place));
    if (!hasInternalTables(saved)) return undefined;
    const [id, cluster, shards = 1] = ["id", "cluster", "shards"].map((key) => readMetadata(saved, key));
    return id === undefined || cluster === undefined ? undefined : { id, cluster, shards: Number(shards) };
  } catch (error) {
    if (["corrupt", "not a database"].includes(sqliteProblem(error))) return undefined;
    throw error;
  }
}

/** Returns the path of the shard positions as of the last commit, which are newer than the table backup. */
function positionsPath({ folder }: NodePlace): string {
  return join(folder, "positions.json");
}

interface SavedPositions {
  readonly shards: readonly ShardPosition[];
  /** False if a power failure may have undone published commits, which versions up to 0.11 did not sync first (I10). */
  readonly hasSentRows: boolean;
}

function readPositions(place: NodePlace, nodeId: string): SavedPositions | undefined {
  try {
    const { id, boot, syncsFirst, shards } = JSON.parse(readIfExists(positionsPath(place)) ?? "{}");
    if (id !== nodeId) return undefined;
    const positions = shards.map(
      ({ cursor, seen }: { cursor: ShardPosition["cursor"]; seen: [string, LastAccepted][] }) => {
        return { cursor, seen: new Map(seen) };
      },
    );
    return { shards: positions, hasSentRows: syncsFirst === true || boot === identifyBoot() };
  } catch {
    // The file may be incomplete after a power failure.
    return undefined;
  }
}

/** Returns a shard's JSON in three sections, of which a commit usually changes only the last. */
function formatPosition({ cursor, seen }: ShardPosition, shard: number): string[] {
  const origins = seen instanceof OriginMap ? seen : new OriginMap(seen);
  const [idle, active] = [origins.summarizeIdle(formatItems), formatItems([...origins.active])];
  const rest = `${idle && active ? "," : ""}${active}],"cursor":${JSON.stringify(cursor)}}`;
  return [`${shard > 0 ? "," : ""}{"seen":[`, idle, rest];
}

const formatItems = (items: readonly unknown[]): string => JSON.stringify(items).slice(1, -1);
/** Returns true for the last section of a shard. Section 0 identifies the node. */
const isVariable = (section: number): boolean => section > 0 && section % 3 === 0;

/** Keeps the backup of the internal tables and the positions file up to date. */
export class MetadataBackup {
  /** The descriptor of positions.json, which stays open because the file is written after every commit. */
  private positionsFile: number | undefined;
  /** The length of positions.json. The file is padded instead of truncated, so that a crash cannot leave it empty. */
  private positionsLength = 0;
  /** The text of positions.json, which is ASCII. A section that stays the same is not written again. */
  private sections: readonly string[] = [];
  private readonly boot = identifyBoot();
  private nextBackupAt = 0;
  private cursorsSavedAt = 0;
  /** The schema version and commit time that the backup reflects. */
  private backupVersion = "";
  private isFailing = false;

  constructor(private readonly db: Database, private readonly place: NodePlace, private readonly runtime: Runtime) {}

  /** Saves the shard positions after a commit that advanced a cursor. This is a short write per shard, without a sync. */
  savePositions(id: string, shards: RecentState["shards"]): void {
    const [identity, previous] = [JSON.stringify({ id, boot: this.boot, syncsFirst: true }), this.sections];
    const texts = shards
      ? [`${identity.slice(0, -1)},"shards":[`, ...shards.flatMap(formatPosition), "]}"]
      : [identity];
    const sections = texts.map((text, index) => isVariable(index) ? text.padEnd(previous[index]?.length ?? 0) : text);
    // Only variable sections may be written separately, so that a crash between two writes leaves valid positions.
    const isInPlace = sections.every((text, index) =>
      isVariable(index) ? text.length === previous[index]?.length : text === previous[index]
    );
    this.sections = [];
    try {
      this.positionsFile ??= openSync(positionsPath(this.place), "w", PRIVATE_FILE_MODE);
      let offset = 0;
      for (const [index, text] of (isInPlace ? sections : [sections.join("").padEnd(this.positionsLength)]).entries()) {
        if (text !== previous[index]) {
          // Write bytes, because Deno ignores the position and appends when given a string.
          const written = writeSync(this.positionsFile, Buffer.from(text), 0, text.length, offset);
          this.positionsLength = Math.max(this.positionsLength, offset + written);
          if (written < text.length) return;
        }
        offset += text.length;
      }
      this.sections = sections;
    } catch {
      // The disk is probably full. A restore then uses older positions.
    }
  }

  private close(): void {
    if (this.positionsFile !== undefined) closeSync(this.positionsFile);
    // This method may be called again after the descriptor number has been reused for another file.
    this.positionsFile = undefined;
    this.sections = [];
  }

  /**
   * Updates the backup if it is out of date and an update is due.
   * @param version The schema version.
   * @param committedAt The time of the latest commit.
   * @param isFinal True at shutdown, when the update is not deferred.
   */
  update(version: number, committedAt: number, isFinal = false): void {
    const { clock, log } = this.runtime;
    if (isFinal) this.close();
    const start = clock.now();
    const canDefer = this.isFailing || this.backupVersion.startsWith(`${version} `);
    const cursorsDueAt = Math.min(committedAt + SLOW_WRITE_DELAY_MS, this.cursorsSavedAt + MAX_CURSOR_AGE_MS);
    const ignoresCursors = canDefer && !isFinal && this.sections.length > 1 && start < cursorsDueAt;
    const backupVersion = `${version} ${committedAt}${ignoresCursors ? " without cursors" : ""}`;
    if (canDefer && !isFinal && start < this.nextBackupAt) return;
    if ([backupVersion, `${version} ${committedAt}`].includes(this.backupVersion)) return;
    if (isReplaced(this.db)) return;
    const path = backupPath(this.place);
    try {
      backUpInternalTables(this.db, path, this.backupVersion !== "", ignoresCursors);
      this.backupVersion = backupVersion;
      if (!ignoresCursors) this.cursorsSavedAt = start;
      this.isFailing = false;
    } catch (error) {
      // The database is locked, the disk is full, or the tables were just dropped. The previous backup is kept.
      if (!this.isFailing) {
        log.debug("cannot back up internal tables; will retry", { error: String(error) });
      }
      this.isFailing = true;
    }
    this.nextBackupAt = start + Math.max(BACKUP_INTERVAL_MS, BACKUP_PAUSE_FACTOR * (clock.now() - start));
  }
}

/**
 * Restores the internal tables if a tool has dropped them and left the triggers in place.
 * @param recentState The in-memory state of the node, if it was running when the tables were dropped.
 * @returns The lost entries by shard. They hold only for this connection, because the next may open an older copy.
 * @throws MarmotError (refused) if there is no usable backup.
 */
export function restoreDroppedTables(
  db: Database,
  place: NodePlace,
  { log, random }: Runtime,
  recentState?: RecentState,
): readonly LostEntries[] {
  if (!hasLostTables(db)) return [];
  if (listGoChangeLogs(db).length > 0) {
    throw new MarmotError(
      `Cannot replicate ${place.dbPath}: it has the change logs of the Go Marmot. Stop that program, and run ` +
        `\`${formatCommand("cleanup", place.dbPath)}\`, which keeps your rows. See docs/start/from-go.md.`,
      EXIT.refused,
    );
  }
  const path = backupPath(place);
  const newId = (digits: number) => bytesToHex(random.bytes(digits / 2));
  let lostEntries: readonly LostEntries[] = [];
  const getRecentState = (id: string): RecentState => {
    if (recentState !== undefined) return recentState;
    const saved = readPositions(place, id);
    if (saved?.hasSentRows) lostEntries = saved.shards.map((_, shard) => new LostEntries(place.folder, shard));
    return { shards: saved?.shards, sent: [] };
  };
  let reason = "file is missing or empty";
  try {
    if (existsSync(path) && restoreInternalTables(db, path, newId, getRecentState)) {
      log.warn(RESTORED_WARNING, { db: place.dbPath });
      return lostEntries;
    }
  } catch (error) {
    if (TRANSIENT_PROBLEMS.includes(sqliteProblem(error))) throw error;
    reason = errorMessage(error);
  }
  throw new MarmotError(
    `Cannot replicate ${place.dbPath}: a tool dropped Marmot's internal tables, and their backup ${path} is unusable ` +
      `(${reason}). The application's rows are intact, but Marmot cannot determine which of them were replicated. ` +
      "Run `marmot cleanup` so that the application can write again. To resume replication, start from a " +
      "copy that `marmot clone DATABASE COPY` makes on another node.",
    EXIT.refused,
  );
}
