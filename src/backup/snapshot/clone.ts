/**
 * Makes the database of a new node from that of another: without identity and entries, and handed out only once
 * everything pending in it was read back by its source. A copy with pending entries would diverge if the source died
 * before publishing them.
 */
import { chmodSync, existsSync, renameSync, type Stats, statSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Database } from "../../core/database_interface.ts";
import { giveLane, type Taken } from "../../cluster/id_allocator.ts";
import {
  commandProblem,
  DATABASE_FILES,
  findDatabase,
  isRunning,
  removeDatabase,
  shareWithGroup,
} from "../../state/data_directory.ts";
import type { Clock, Log } from "../../core/runtime_interface.ts";
import { openDatabase, sqliteProblem, transaction } from "../../sqlite/driver/connection.ts";
import { copyDatabase } from "../../sqlite/copy/online_copy.ts";
import { dropEntries, type PendingMarks, pendingMarks, stillPending } from "../../sqlite/changelog/change_log.ts";
import { rebuildDatabase } from "../../sqlite/copy/compact.ts";
import { type Cursor, readHalfApplied, readPositions, writeAhead } from "../../sqlite/metadata/cursors.ts";
import { addOwnColumns, forgetIdentity, hasOwnTables, textOfSchema } from "../../sqlite/catalog/internal_tables.ts";
import { isPartlyInstalled } from "../../sqlite/install/installed_state.ts";
import { journalMode, overwriteDeleted } from "../../sqlite/driver/pragmas.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";

/** How often the source is asked whether it has read its entries back, ms */
const POLL_MS = 100;
/** How often a wait is said, ms */
const SAY_WAITING_MS = 5_000;
const BUSY_TIMEOUT_MS = 5_000;
const GROUP_MAY = 0o070;
const OTHERS_MAY = 0o007;
/** Who makes the copy reads and writes it, also that of a backup which nobody may write to */
const OWNER_MAY = 0o600;
export const CLONED = "clone is ready";
const BEGINS_ANEW =
  "the database uses a rollback journal: the copy begins anew whenever the application commits, so pause " +
  "it if this takes long, or switch to WAL (marmot --wal)";

export interface CloneOptions {
  readonly from: string;
  readonly to: string;
  readonly log: Log;
  readonly clock: Clock;
  readonly signal: AbortSignal;
  /**
   * Asks the cluster for a lane of ids, so that the copy's application may write before its Marmot has started. Without it,
   * or where it finds none, the copy gets one at its first start.
   */
  readonly lane?: () => Promise<Taken | undefined>;
  /**
   * The copy is a step of something else: a power cut may take it, and it is written anew, without what was deleted, where SQLite
   * can do that without being in the way of others.
   */
  readonly isStep?: boolean;
}

/**
 * @returns whether the copy was written anew: see isStep
 * @throws MarmotError; `to` is not there then
 */
export async function cloneDatabase(options: CloneOptions): Promise<boolean> {
  const { from, log } = options;
  const to = resolve(options.to);
  const place = findDatabase(from, false);
  const there = DATABASE_FILES.map((suffix) => to + suffix).find((path) => existsSync(path));
  if (there !== undefined) {
    throw new MarmotError(`Cannot clone to ${to}: ${there} exists. Give another path, or remove it.`, EXIT.refused);
  }
  const draft = `${to}.marmot-clone`;
  let isRebuilt = false;
  try {
    makeDraft(draft, statSync(place.dbPath));
    const source = openDatabase(place.dbPath, { readOnly: true, busyTimeoutMs: BUSY_TIMEOUT_MS });
    try {
      shareWithGroup(source, log);
      const running = () => isRunning(place);
      if (running()) await untilTakenUp(source, running, options);
      if (!hasOwnTables(source)) {
        throw new MarmotError(
          `Cannot clone ${from}: Marmot never ran on it. A plain copy of the file will do.`,
          EXIT.refused,
        );
      }
      // Marmot's own may change meanwhile, when a node joins
      const schema = textOfSchema(source);
      let marks: PendingMarks | undefined;
      while (marks === undefined) {
        const version = schemaVersion(source);
        isRebuilt = await copyPages(source, draft, options);
        marks = prepareCopy(draft, version, options);
        if (marks !== undefined) break;
        await untilWhole(source, running, options);
        makeDraft(draft, statSync(place.dbPath));
      }
      if (marks.ends.size > 0) {
        const cursors = await readBack(source, marks, running, options);
        // what was pending in a column that is dropped is never published, and the copy has it
        if (textOfSchema(source) !== schema) throw schemaChanged(from);
        keepAhead(draft, cursors, options);
      }
      if (options.lane !== undefined) await giveLane(draft, options.lane, log);
    } finally {
      source.close();
    }
    renameSync(draft, to);
    log.info(CLONED, { from: place.dbPath, to });
    return isRebuilt;
  } catch (error) {
    removeDatabase(draft);
    const problem = sqliteProblem(error);
    // nothing is written to the source
    throw commandProblem(problem === "full" || problem === "read-only" ? to : from, error);
  }
}

/** @returns whether it was written anew */
async function copyPages(source: Database, to: string, { isStep, log, signal }: CloneOptions): Promise<boolean> {
  // with a rollback journal nobody could commit meanwhile
  if (isStep && journalMode(source) === "wal") {
    if (await rebuildDatabase(source, to, signal) === undefined) return true;
    makeDraft(to, statSync(source.path));
  }
  await copyDatabase(source, to, signal, () => log.warn(BEGINS_ANEW));
  return false;
}

function schemaChanged(from: string): MarmotError {
  return new MarmotError(
    `Cannot clone ${from}: its schema changed while it read back what is pending in the copy. Clone it again.`,
    EXIT.refused,
  );
}

/** Nobody may read the copy who may not read the source: another group gets what all others have. */
function makeDraft(path: string, source: Stats): void {
  try {
    removeDatabase(path);
    writeFileSync(path, "", { mode: OWNER_MAY });
    const ofGroup = statSync(path).gid === source.gid ? source.mode : source.mode << 3;
    chmodSync(path, OWNER_MAY | ofGroup & GROUP_MAY | source.mode & OTHERS_MAY);
  } catch (cause) {
    const reason = errorMessage(cause);
    throw new MarmotError(`Cannot make ${path}: ${reason}. Check the folder, its owner and mode.`, EXIT.database, {
      cause,
    });
  }
}

/**
 * Takes identity and entries out of the copy.
 * @param version of the source's schema before it was copied
 * @returns the entries it had: it may be used once its source has read them back. undefined if a large transaction of another
 * node was there by half
 */
function prepareCopy(path: string, version: number, { isStep }: CloneOptions): PendingMarks | undefined {
  const copy = openDatabase(path);
  try {
    if (isStep) overwriteDeleted(copy);
    return transaction(copy, "IMMEDIATE", () => {
      if (readHalfApplied(copy).length > 0) return undefined;
      addOwnColumns(copy);
      const marks = pendingMarks(copy, version);
      dropEntries(copy);
      forgetIdentity(copy);
      return marks;
    });
  } finally {
    copy.close();
  }
}

/** @returns where the source stood by then */
function readBack(
  source: Database,
  marks: PendingMarks,
  running: () => boolean,
  options: CloneOptions,
): Promise<ReadonlyMap<number, Cursor>> {
  const isBack = () => stillPending(source, marks) === 0 ? readPositions(source) : undefined;
  return waitFor(isBack, running, options, {
    problem: "changes were not read back from the stream yet",
    waiting: "waiting until the source has read back what is pending",
  });
}

/** Marmot says how another node joins as soon as it has its broker, perhaps before it has made its tables. */
function untilTakenUp(source: Database, running: () => boolean, options: CloneOptions): Promise<true> {
  return waitFor(() => (hasOwnTables(source) && !isPartlyInstalled(source)) || undefined, running, options, {
    problem: "Marmot has not made its tables there",
    waiting: "waiting until Marmot has made its tables at the source",
  });
}

/** A large transaction of another node is applied in several there (see --max-lock). */
function untilWhole(source: Database, running: () => boolean, options: CloneOptions): Promise<true> {
  return waitFor(() => readHalfApplied(source).length === 0 || undefined, running, options, {
    problem: "a large transaction of another node has not arrived as a whole",
    waiting: "waiting until a large transaction has arrived at the source as a whole",
  });
}

/** @param ask its answer is undefined until the Marmot that runs on the source has got so far */
async function waitFor<T>(
  ask: () => T | undefined,
  running: () => boolean,
  { from, clock, log, signal }: CloneOptions,
  { problem, waiting }: { readonly problem: string; readonly waiting: string },
): Promise<T> {
  for (let saidAt = clock.now();;) {
    const answer = askedWhenFree(ask);
    if (answer !== undefined) return answer;
    if (!running()) {
      throw new MarmotError(
        `Cannot clone ${from}: ${problem}, and no Marmot runs on it. Start it, connected to its broker, and clone again.`,
        EXIT.refused,
      );
    }
    if (clock.now() - saidAt >= SAY_WAITING_MS) {
      log.info(waiting, { from });
      saidAt = clock.now();
    }
    await clock.sleep(POLL_MS, signal);
  }
}

/** The copy has rows of up to where its source stands, and must not go on if its stream loses messages before that. */
function keepAhead(path: string, source: ReadonlyMap<number, Cursor>, { isStep }: CloneOptions): void {
  const copy = openDatabase(path);
  try {
    if (isStep) overwriteDeleted(copy);
    transaction(copy, "IMMEDIATE", () => writeAhead(copy, source));
  } finally {
    copy.close();
  }
}

/** @returns undefined at a lock, which is one more round of waiting */
function askedWhenFree<T>(ask: () => T): T | undefined {
  try {
    return ask();
  } catch (error) {
    if (sqliteProblem(error) === "busy") return undefined;
    throw error;
  }
}
