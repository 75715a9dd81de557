/**
 * What a node keeps beside its database, for the case that somebody drops Marmot's tables: schema tools take them for tables
 * that the application's model has no more.
 */
import { closeSync, existsSync, openSync, writeSync } from "node:fs";
import { join } from "node:path";
import type { Database } from "../core/database_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import { type NodePlace, readIfThere } from "./data_directory.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { isReplaced, type SqliteProblem, sqliteProblem } from "../sqlite/driver/connection.ts";
import {
  hasLostTables,
  type Position,
  type Remembered,
  restoreOwnTables,
} from "../sqlite/install/restore_internal_tables.ts";
import { copyOwnTables } from "../sqlite/install/copy_internal_tables.ts";
import type { Seen } from "../wire/acceptance.ts";
import { hex } from "../wire/bytes.ts";

/** The copy is brought up to date after so long when cursors moved, and at once when the schema was taken up, ms */
const COPY_MS = 10_000;
/** … but takes no more than one part in so many of the time */
const COPY_SHARE = 100;

/** Whoever starts waits for these to pass */
const PASSING: readonly SqliteProblem[] = ["busy", "full", "input/output"];

const RESTORED =
  "a tool had dropped Marmot's tables: they are made again, and each table is compared with another node's. Tell the tool " +
  "to leave alone what begins with __marmot__ (docs/FRAMEWORKS.md says how)";

function keptPath({ folder }: NodePlace): string {
  return join(folder, "tables.db");
}

/** Where the node stood after its last commit; the copy of the tables is older. */
function positionsPath({ folder }: NodePlace): string {
  return join(folder, "positions.json");
}

function readPositions(place: NodePlace, nodeId: string): Remembered["shards"] {
  try {
    const { id, shards } = JSON.parse(readIfThere(positionsPath(place)) ?? "{}");
    if (id !== nodeId) return undefined;
    return shards.map(({ cursor, seen }: { cursor: Position["cursor"]; seen: [string, Seen][] }) => {
      return { cursor, seen: new Map(seen) };
    });
  } catch {
    // a power cut left half of it
    return undefined;
  }
}

export class KeptTables {
  /** of the positions; open, since they are written after each commit */
  private positions: number | undefined;
  /** length of what was written to them last; it is not made shorter, so that no kill leaves it empty */
  private written = 0;
  private after = 0;
  /** the schema, and the last commit of this node, that the copy is of */
  private copied = "";
  private failing = false;

  constructor(private readonly db: Database, private readonly place: NodePlace, private readonly runtime: Runtime) {}

  /** Called after each commit that moved a cursor: one short write, which nobody waits for. */
  moved(id: string, shards: Remembered["shards"]): void {
    const text = JSON.stringify({ id, shards: shards?.map(({ cursor, seen }) => ({ cursor, seen: [...seen] })) });
    try {
      this.positions ??= openSync(positionsPath(this.place), "w", 0o600);
      // as bytes: Deno appends a string, wherever it is to go
      const bytes = Buffer.from(text.padEnd(this.written));
      writeSync(this.positions, bytes, 0, bytes.length, 0);
      this.written = Math.max(this.written, text.length);
    } catch {
      // a full disk: then the copy tells where it stood, somewhat earlier
    }
  }

  private close(): void {
    if (this.positions !== undefined) closeSync(this.positions);
    // it may be called again, and the number may be another file's by then
    this.positions = undefined;
  }

  /** @param version of the schema @param committedAt when this node moved a cursor last */
  write(version: number, committedAt: number, isEnd = false): void {
    const { clock, log } = this.runtime;
    if (isEnd) this.close();
    const start = clock.now();
    const mayWait = this.failing || this.copied.startsWith(`${version} `);
    if ((mayWait && !isEnd && start < this.after) || this.copied === `${version} ${committedAt}`) return;
    if (isReplaced(this.db)) return;
    const path = keptPath(this.place);
    try {
      copyOwnTables(this.db, path, this.copied !== "");
      this.copied = `${version} ${committedAt}`;
      this.failing = false;
    } catch (error) {
      // a lock, a full disk, or the tables are gone just now: the copy from before stays
      if (!this.failing) {
        log.debug("the copy of Marmot's tables can't be written for now", { error: String(error) });
      }
      this.failing = true;
    }
    this.after = start + Math.max(COPY_MS, COPY_SHARE * (clock.now() - start));
  }
}

/**
 * Makes Marmot's tables again where a tool has dropped them and left the triggers.
 * @param remembered by the process that ran when it happened
 * @throws MarmotError (refused) when what was in them is not known
 */
export function restoreTables(
  db: Database,
  place: NodePlace,
  { log, random }: Runtime,
  remembered?: Remembered,
): void {
  if (!hasLostTables(db)) return;
  const path = keptPath(place);
  const newId = (digits: number) => hex(random.bytes(digits / 2));
  const known = (id: string) => remembered ?? { shards: readPositions(place, id), sent: [] };
  let reason = "is not there";
  try {
    if (existsSync(path) && restoreOwnTables(db, path, newId, known)) {
      log.warn(RESTORED, { db: place.dbPath });
      return;
    }
  } catch (error) {
    if (PASSING.includes(sqliteProblem(error))) throw error;
    reason = errorMessage(error);
  }
  throw new MarmotError(
    `Cannot replicate ${place.dbPath}: a tool has dropped Marmot's tables in it, and their copy ${path} can't be used ` +
      `(${reason}). The application's rows are all there, but which of them other nodes have is not known. ` +
      "`marmot --cleanup` lets the application write again; to replicate it again, begin with a `marmot clone` of another node.",
    EXIT.refused,
  );
}
