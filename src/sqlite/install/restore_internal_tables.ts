/**
 * Schema tools drop every table that the application's model does not have, Marmot's own too: from their copy, and from what the
 * running process remembers, they are made again.
 */
import type { Seen } from "../../wire/acceptance.ts";
import { OP_DELETE, type TableChanges } from "../../wire/change.ts";
import type { Database } from "../../core/database_interface.ts";
import { openDatabase, transaction } from "../driver/connection.ts";
import { type Cursor, Cursors } from "../metadata/cursors.ts";
import { rememberGap } from "../metadata/capture_gaps.ts";
import { LogUpkeep } from "../changelog/log_migration.ts";
import { type KnownTable, Names } from "../metadata/schema_history.ts";
import {
  CORE_TABLES,
  createOwnTables,
  CURSORS,
  ORIGINS,
  PARKED,
  PARTS,
  QUESTIONS,
  readFact,
  WORDS,
} from "../catalog/internal_tables.ts";
import { fold, id } from "../driver/quote.ts";
import { readSchema, type Schema } from "../catalog/introspect.ts";
import { copyRows, ownTables } from "./copy_internal_tables.ts";
import { logName, logSql, tableOfTrigger, valueColumn } from "../changelog/triggers.ts";
import { placeholder, toDriver } from "../driver/values.ts";

/** Where a shard stands. */
export interface Position {
  readonly cursor: Cursor;
  readonly seen: ReadonlyMap<string, Seen>;
}

/** What a process remembers of the tables, newer than their copy. */
export interface Remembered {
  /** by shard; undefined when more belongs to them than can be told: then all is taken from the copy */
  readonly shards: readonly Position[] | undefined;
  /** entries that were published and have not come back */
  readonly sent: readonly TableChanges[];
}

/** Are Marmot's triggers there, and of its tables some or all are not? Then every write of the application fails. */
export function hasLostTables(db: Database): boolean {
  const sql = "SELECT type, name FROM main.sqlite_schema WHERE name LIKE '\\_\\_marmot\\_\\_%' ESCAPE '\\'";
  const objects = db.prepare(sql).all().map(([type, name]) => [String(type), fold(String(name))] as const);
  const tables = new Set(objects.filter(([type]) => type === "table").map(([, name]) => name));
  const isMissing = CORE_TABLES.some((name) => !tables.has(name));
  return isMissing && (tables.size > 0 || objects.some(([, name]) => tableOfTrigger(name) !== undefined));
}

/** Did a statement fail because a table of Marmot is gone? */
export function namesLostTable(error: unknown): boolean {
  return error instanceof Error && /no such table: (main\.)?__marmot__/.test(error.message);
}

/**
 * Makes the tables again, with empty change logs for what was captured: what was in them is found by comparing the tables
 * with another node's. Reads the copy only; throws what SQLite throws when it is damaged.
 * @param newId random hex digits
 * @param known what is newer than the copy, of the node with this id
 * @returns false when there is no copy in the file
 */
export function restoreOwnTables(
  db: Database,
  path: string,
  newId: (digits: number) => string,
  known: (nodeId: string) => Remembered,
): boolean {
  const copy = openDatabase(path, { readOnly: true });
  try {
    const nodeId = ownTables(copy).length < CORE_TABLES.length ? undefined : readFact(copy, "id");
    if (nodeId === undefined) return false;
    const { shards, sent } = known(nodeId);
    transaction(db, "IMMEDIATE", () => {
      for (const name of ownTables(db)) db.exec(`DROP TABLE main.${id(name)}`);
      createOwnTables(db, new Map());
      copyRows(copy, db);
      if (shards !== undefined) putShards(db, shards);
      new Logs(db, newId).make(sent);
    });
    return true;
  } finally {
    copy.close();
  }
}

function putShards(db: Database, shards: readonly Position[]): void {
  // what waited when the copy was made was laid on since
  for (const table of [CURSORS, ORIGINS, PARTS, PARKED, QUESTIONS, WORDS]) db.exec(`DELETE FROM ${table}`);
  const cursors = new Cursors(db);
  for (const [shard, { cursor, seen }] of shards.entries()) {
    cursors.write(shard, cursor);
    for (const [origin, accepted] of seen) cursors.writeSeen(shard, origin, accepted);
  }
}

class Logs {
  private readonly names: Names;
  private readonly schema: Schema;
  private readonly upkeep: LogUpkeep;

  constructor(private readonly db: Database, private readonly newId: (digits: number) => string) {
    this.names = Names.read(db);
    this.schema = readSchema(db, true);
    this.upkeep = new LogUpkeep(db);
  }

  /** As they were when the schema was taken up last, so that the next install finds what it left. */
  make(sent: readonly TableChanges[]): void {
    const shards = Number(readFact(this.db, "shards") ?? 1);
    for (const { name, state, shape } of this.names.tables.values()) {
      if (state !== "captured" || shape === null) continue;
      if (!this.upkeep.has(name)) this.db.exec(logSql({ name, columns: shape.columns }));
      const entries = sent.filter(({ table }) => fold(table) === fold(name));
      for (const changes of entries) this.put(name, changes);
      if (entries.length > 0) this.refresh(name, shape);
      rememberGap(this.db, { table: name, id: this.newId(16), logged: this.upkeep.highest(name) }, shards);
    }
  }

  /** With the numbers and stamps under which they come back: until then they are laid over what others say. */
  private put(table: string, { columns, key, changes }: TableChanges): void {
    const log = logName(table);
    const there = new Set(this.db.prepare("SELECT name FROM pragma_table_info(?)").all(log).map(([name]) => name));
    for (const { op, seq, stamp, values } of changes) {
      const places = op === OP_DELETE ? key : columns.map((_, place) => place);
      const kept = places.map((place, i) => [valueColumn(columns[place]!), values[i]!] as const)
        .filter(([column]) => there.has(column));
      const { encoding } = this.schema;
      const names = kept.map(([column]) => `, ${id(column)}`).join("");
      const marks = kept.map(([, value]) => `, ${placeholder(value, encoding)}`).join("");
      this.db.prepare(`INSERT OR IGNORE INTO ${id(log)}(seq, op, stamp${names}) VALUES (?, ?, ?${marks})`)
        .run(BigInt(seq), BigInt(op), stamp, ...kept.map(([, value]) => toDriver(value, encoding)));
    }
  }

  /** Rows that were written again since then, and not published: their entries are lost, and the rows say what was in them. */
  private refresh(name: string, shape: NonNullable<KnownTable["shape"]>): void {
    const table = this.schema.tables.get(fold(name));
    // of a table that has other columns now, the comparison brings them
    if (table === undefined || table.columns.join("\n") !== shape.columns.join("\n")) return;
    this.upkeep.refresh(table, 0);
  }
}
