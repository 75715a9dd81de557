/**
 * How far a node has come in the streams of its cluster, as a short text. Whoever has written on one node gets it there, and
 * waits on another one until that is as far: then it reads its own writes.
 */
import type { Database } from "../core/database_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { commandProblem, findDatabase, isRunning } from "./data_directory.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { type PendingMarks, pendingMarks, stillPending } from "../sqlite/changelog/change_log.ts";
import { openDatabase, sqliteProblem } from "../sqlite/driver/connection.ts";
import { readHalfApplied, readPositions } from "../sqlite/metadata/cursors.ts";
import { hasOwnTables, readFact } from "../sqlite/catalog/internal_tables.ts";
import { readParked } from "../sqlite/metadata/parked_changes.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";

/** Of the cluster's id, as many digits as tell two clusters apart */
const CLUSTER_DIGITS = 8;
/** A cluster that a program with a registry of its own made has no id */
const NO_CLUSTER = "0".repeat(CLUSTER_DIGITS);
const LOOK_MS = 50;
/** How often a waiting command looks whether the node runs at all, ms */
const RUNNING_MS = 1_000;

export interface Position {
  readonly cluster: string;
  /** by shard, the last sequence of its stream that was applied */
  readonly sequences: readonly number[];
}

/** It goes into an address and a cookie as it is, and nobody takes it for a file. */
export function formatPosition({ cluster, sequences }: Position): string {
  return [cluster, ...sequences].join("-");
}

/** @throws MarmotError (usage) for any other text */
export function parsePosition(text: string): Position {
  const [, cluster, sequences] = /^([0-9a-f]{8})((?:-\d{1,15})+)$/.exec(text) ?? [];
  if (cluster !== undefined && sequences !== undefined) {
    return { cluster, sequences: sequences.slice(1).split("-").map(Number) };
  }
  const shown = text.length > 60 ? `${text.slice(0, 60)}…` : text;
  throw new MarmotError(
    `Cannot wait for ${
      JSON.stringify(shown)
    }: it is no position, such as 3fa94c21-1042. \`marmot wait\` without one, ` +
      "`marmot status` and GET /position print it.",
    EXIT.usage,
  );
}

/** @throws MarmotError (usage) when the two are not of one cluster */
export function isReached({ cluster, sequences }: Position, wanted: Position): boolean {
  if (wanted.cluster !== cluster || wanted.sequences.length !== sequences.length) {
    throw new MarmotError(
      `Cannot wait for ${formatPosition(wanted)}: it is a position of another cluster than this node's.`,
      EXIT.usage,
    );
  }
  return wanted.sequences.every((sequence, shard) => sequence <= sequences[shard]!);
}

/** Where a database stands. */
export function readPosition(db: Database): Position {
  const positions = readPositions(db);
  const shards = Number(readFact(db, "shards") ?? positions.size);
  return {
    cluster: readFact(db, "cluster")?.slice(0, CLUSTER_DIGITS) ?? NO_CLUSTER,
    sequences: Array.from({ length: shards }, (_, shard) => positions.get(shard)?.sequence ?? 0),
  };
}

/** @throws MarmotError when the database can't be read */
export function positionOf(dbPath: string): Position {
  const position = lookOnce(dbPath, readPosition);
  if (typeof position === "string") throw inVain(position);
  return position;
}

export interface Waiting {
  readonly clock: Clock;
  /** ends it with an error that says what is missing */
  readonly timeoutMs: number;
  readonly signal: AbortSignal;
}

/**
 * For another process than the node's: waits until the cluster has all that was committed here before.
 * @returns where the node is then
 * @throws MarmotError (failure) when that takes too long, or no Marmot runs here
 */
export async function published(dbPath: string, waiting: Waiting): Promise<Position> {
  let marks: PendingMarks | undefined;
  return await looking(dbPath, waiting, (db) => {
    // a table that was just made has no triggers yet
    if (readFact(db, "schema") !== String(schemaVersion(db))) return "its schema has changed, and is not taken up yet";
    marks ??= pendingMarks(db);
    const tables = stillPending(db, marks);
    return tables === 0 ? readPosition(db) : `changes of ${tables} of its tables are not published yet`;
  });
}

/** Waits until a node has applied all up to a position. @throws MarmotError as `published`, and (usage) for another cluster */
export async function arrived(dbPath: string, wanted: Position, waiting: Waiting): Promise<void> {
  await looking(dbPath, waiting, (db) => {
    const [waits] = readParked(db);
    if (waits !== undefined) return `changes of the table ${waits.table} wait there: ${waits.reason}`;
    const here = readPosition(db);
    if (isReached(here, wanted) && readHalfApplied(db).length === 0) return here;
    return `it is at ${formatPosition(here)}`;
  });
}

/** @param look what is waited for, or why it is not there */
async function looking<T extends object>(
  dbPath: string,
  { clock, timeoutMs, signal }: Waiting,
  look: (db: Database) => T | string,
): Promise<T> {
  const place = findDatabase(dbPath, false);
  const start = clock.now();
  for (let runningAt = -Infinity;; await clock.sleep(LOOK_MS, signal)) {
    const found = lookOnce(place.dbPath, look);
    if (typeof found !== "string") return found;
    const now = clock.now();
    if (now - runningAt >= RUNNING_MS) {
      runningAt = now;
      if (!isRunning(place)) throw inVain(`${found}, and no Marmot runs on ${place.dbPath}. Start it`);
    }
    if (now - start >= timeoutMs) throw inVain(`${place.dbPath} is not so far after ${timeoutMs / 1_000} s: ${found}`);
  }
}

/** The file may be replaced at any time, and a connection that is closed then would do harm: none is kept. */
function lookOnce<T extends object>(path: string, look: (db: Database) => T | string): T | string {
  try {
    const db = openDatabase(path, { readOnly: true });
    try {
      return hasOwnTables(db) ? look(db) : "Marmot never ran on it";
    } finally {
      db.close();
    }
  } catch (error) {
    if (sqliteProblem(error) === "busy") return "another process holds its lock";
    throw commandProblem(path, error);
  }
}

export function inVain(reason: string): MarmotError {
  return new MarmotError(`Waited in vain: ${reason}.`, EXIT.failure);
}
