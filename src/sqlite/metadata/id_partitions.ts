/**
 * Ids that SQLite assigns in tables with AUTOINCREMENT never collide, because each node has a lane of its own. The number
 * line is cut into blocks, and a lane owns every second, fourth, … of them. SQLite gives the number behind the largest in
 * `sqlite_sequence`, so that is steered: whenever rows of other nodes are applied, and soon after each commit of the
 * application. In between a trigger keeps SQLite in the lane: when less than half a block is left, it puts a second row
 * in front of the table's own into `sqlite_sequence`. SQLite takes the first row it finds, from the next statement on. No
 * table of the application is touched for it, and none of its triggers runs.
 */
import type { Database } from "../../core/database_interface.ts";
import { OP_DELETE, type TableChanges } from "../../wire/change.ts";
import { sqliteProblem, transaction } from "../driver/connection.ts";
import { skipQuoted, withoutComments } from "../catalog/sql_scanner.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { Names } from "./schema_history.ts";
import { IDS, readFact, writeFact } from "../catalog/internal_tables.ts";
import { fold, id, text } from "../driver/quote.ts";
import { PREFIX, readSchema, type Table } from "../catalog/introspect.ts";
import { logName, valueColumn } from "../changelog/triggers.ts";

/** Whoever gives ids near the end of all numbers is left alone */
const LARGEST = 1n << 62n;
const FACT = "lane";

/** Owns the blocks whose number leaves `place` when divided by `of`, a power of two. */
export interface Lane {
  readonly place: number;
  readonly of: number;
  /** ids in a block, an even number */
  readonly block: number;
  /** who has it, in the registry */
  readonly holder: string;
}

export function sameLane(a: Lane, b: Lane): boolean {
  return a.place === b.place && a.of === b.of && a.block === b.block && a.holder === b.holder;
}

/** By folded name of a table, the highest id that was ever given there, or heard of. */
export type Highest = Readonly<Record<string, string>>;

/** Does SQLite never give an id of this table twice, as AUTOINCREMENT promises? */
export function isAutoincrement({ assignedKey, sql }: Table): boolean {
  if (!assignedKey || !/AUTOINCREMENT/i.test(sql)) return false;
  const plain = withoutComments(sql);
  for (let i = 0; i < plain.length; i = Math.max(i + 1, skipQuoted(plain, i))) {
    if (/^AUTOINCREMENT\b/i.test(plain.slice(i, i + 14))) return true;
  }
  return false;
}

/** The tables that are captured, for who does not put triggers right himself. */
export function readCaptured(db: Database): { readonly names: Names; readonly tables: readonly Table[] } {
  const names = Names.read(db);
  const tables = [...readSchema(db, true).tables].filter(([name]) => names.tables.get(name)?.state === "captured");
  return { names, tables: tables.map(([, table]) => table) };
}

/** By name as SQLite writes it, the next id of each table with AUTOINCREMENT that has had a row. */
export function nextIds(db: Database): Map<string, bigint> {
  const counts = db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = 'sqlite_sequence'").get() !== undefined;
  if (!counts) return new Map();
  const rows = db.prepare("SELECT name, seq FROM main.sqlite_sequence ORDER BY rowid DESC").all();
  // of several rows of one table the first counts, which comes last here
  return new Map(rows.map(([name, seq]) => [String(name), typeof seq === "bigint" ? seq + 1n : 1n]));
}

/** Returns the names of the tables in which two nodes may assign the same ID. */
export function collidingIds(captured: Iterable<Table>): string[] {
  return [...captured].filter((table) => table.assignedKey && !isAutoincrement(table)).map(({ name }) => name);
}

function raise(db: Database, table: string, highest: bigint): void {
  db.prepare(
    `INSERT INTO ${IDS} VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET highest = excluded.highest WHERE excluded.highest > highest`,
  ).run(table, highest);
}

/** How many blocks behind that of `n` the lane's next block is; 0 if it is the lane's own. */
function blocksAway(n: bigint, { place, of, block }: Lane): bigint {
  return (BigInt(place) - n / BigInt(block)) & BigInt(of - 1);
}

/** The first id of the lane from `n` on that leaves half a block to what follows it. */
export function nextOfLane(n: bigint, lane: Lane): bigint {
  const size = BigInt(lane.block);
  const half = size / 2n;
  if (blocksAway(n, lane) === 0n && n % size <= half) return n;
  return ((n + half) / size + blocksAway(n + half, lane)) * size;
}

/** Is this the name of a trigger that keeps SQLite in the lane? */
export function isLaneTrigger(name: string): boolean {
  return fold(name).startsWith(PREFIX) && /_(ids|moved)$/.test(name);
}

function laneTriggers(table: Table, lane: Lane): { readonly name: string; readonly sql: string }[] {
  const { place, of, block } = lane;
  const key = `NEW.${id(table.key[0]!)}`;
  const away = (n: string) => `((${place} - (${n}) / ${block}) & ${of - 1})`;
  const next = `${key} + 1`;
  const end = `((${next}) / ${block} + 1 + ${away(`${next} + ${block}`)}) * ${block} - 1`;
  const own = `FROM sqlite_sequence WHERE name = ${text(table.name)}`;
  // computed for every row: in halves of blocks one comparison tells whether the next id leaves half a block of the lane
  const when = `((${next}) / ${block / 2} & ${2 * of - 1}) <> ${
    2 * place
  } AND ${key} > (SELECT max(seq) ${own}) AND ${key} < ${LARGEST}`;
  // the first row may be in use by this very statement; those behind it are of no use any more
  const forget = `DELETE ${own} AND rowid > (SELECT min(rowid) ${own})`;
  const front = `SELECT min(rowid) - 1, ${text(table.name)}, ${end} FROM sqlite_sequence`;
  const body = `BEGIN ${forget}; INSERT INTO sqlite_sequence(rowid, name, seq) ${front}; END`;
  const trigger = (suffix: string, event: string) => {
    const name = `${PREFIX}${table.name}_${suffix}`;
    return { name, sql: `CREATE TRIGGER ${id(name)} AFTER ${event} ON ${id(table.name)} WHEN ${when} ${body}` };
  };
  return [trigger("ids", "INSERT"), trigger("moved", `UPDATE OF ${id(table.key[0]!)}`)];
}

/** A table's rows in sqlite_sequence, in SQLite's order: it goes on behind the first. */
type Sequence = readonly { readonly rowid: bigint; readonly seq: bigint }[];

interface Steered {
  readonly table: Table;
  readonly largest: LazyStatement;
  /** highest id that this process has seen, also of rows that are gone */
  seen: bigint;
}

export class IdLanes {
  lane: Lane | undefined;
  /** The partition whose triggers are being installed in batches. It is adopted with the last batch. */
  nextLane: Lane | undefined;
  private names: Names | undefined;
  /** by folded name */
  private tables = new Map<string, Steered>();
  private readonly sequences: LazyStatement;
  private readonly highest: LazyStatement;

  constructor(private readonly db: Database) {
    this.sequences = new LazyStatement(db, () => "SELECT rowid, name, seq FROM main.sqlite_sequence ORDER BY rowid");
    this.highest = new LazyStatement(db, () => `SELECT name, highest FROM ${IDS}`);
  }

  /** Takes effect with the next install. @param floor ids that others gave in this lane before */
  adopt(lane: Lane, floor: Highest): void {
    for (const [table, highest] of Object.entries(floor)) raise(this.db, table, BigInt(highest));
    writeFact(this.db, FACT, JSON.stringify(lane));
  }

  /** Takes up lane and tables, and puts triggers and counters right. Called inside of a transaction. */
  install(captured: Iterable<Table>, names: Names): void {
    this.names = names;
    this.lane = this.readLane();
    const before = this.tables;
    this.tables = new Map(
      [...captured].filter(isAutoincrement).map((table) => {
        const largest = new LazyStatement(
          this.db,
          () => `SELECT max(${id(table.key[0]!)}) FROM main.${id(table.name)}`,
        );
        return [fold(table.name), { table, largest, seen: before.get(fold(table.name))?.seen ?? 0n }];
      }),
    );
    this.installTriggers([...this.tables.values()].map(({ table }) => table), Infinity);
    this.steerAll(true);
  }

  /**
   * Creates, replaces and drops ID triggers, using about `maxStatements` DDL statements at most. Must be called inside a
   * transaction. Returns false if triggers are left for another call.
   */
  installTriggers(captured: Iterable<Table>, maxStatements: number): boolean {
    const lane = this.nextLane ?? this.readLane();
    const wanted = lane === undefined
      ? []
      : [...captured].filter(isAutoincrement).flatMap((table) => laneTriggers(table, lane));
    const rows = this.db.prepare("SELECT name, sql FROM main.sqlite_schema WHERE type = 'trigger'").all();
    const existing = new Map(
      rows.filter(([name]) => isLaneTrigger(String(name))).map(([name, sql]) => [fold(String(name)), sql]),
    );
    const texts = new Map(wanted.map(({ name, sql }) => [fold(name), sql]));
    let statements = 0;
    for (const name of new Set([...existing.keys(), ...texts.keys()])) {
      const sql = texts.get(name);
      if (existing.get(name) === sql) continue;
      if (statements >= maxStatements) return false;
      if (existing.has(name)) this.db.exec(`DROP TRIGGER main.${id(name)}`);
      if (sql !== undefined) this.db.exec(sql);
      statements += Number(existing.has(name)) + Number(sql !== undefined);
    }
    return true;
  }

  private readLane(): Lane | undefined {
    const known = readFact(this.db, FACT);
    return known === undefined ? undefined : JSON.parse(known) as Lane;
  }

  /** Notes the ids of changes that arrive, also of rows that are deleted, or wait for their table. */
  saw({ table, key, changes }: TableChanges): void {
    if (this.tables.size === 0) return;
    const steered = this.tables.get(fold(this.names?.current(table)?.name ?? table));
    if (steered === undefined) return;
    for (const { op, values } of changes) {
      const given = values[op === OP_DELETE ? 0 : key[0]!];
      if (typeof given === "bigint" && given > steered.seen && given < LARGEST) steered.seen = given;
    }
  }

  /** At the end of each transaction that writes rows of other nodes: the next id is the lane's, and above all there was. */
  steer(): void {
    this.steerAll(false);
  }

  /**
   * After the application committed: an upsert uses up ids, and runs no trigger for them.
   * @param between runs what writes, if nobody is in its way
   * @returns false when a lock is in the way: then it is to be called again
   */
  look(between: (write: () => void) => void = (write) => write()): boolean {
    if (this.lane === undefined || this.tables.size === 0) return true;
    const sequences = this.readSequences();
    const isRight = [...this.tables.values()].every((steered) => {
      const own = sequences.get(steered.table.name) ?? [];
      steered.seen = highestOf(own, steered.seen);
      return own.length > 0 && this.fits(own[0]!.seq, steered.seen);
    });
    if (isRight) return true;
    try {
      between(() => transaction(this.db, "IMMEDIATE", () => this.steer()));
      return true;
    } catch (error) {
      if (sqliteProblem(error) !== "busy") throw error;
      return false;
    }
  }

  /** What a newcomer must stay above that gets half of this lane. */
  floor(): Highest {
    return Object.fromEntries(
      [...this.tables].map(([name, { seen }]) => [name, String(seen)]),
    );
  }

  private fits(seq: bigint, seen: bigint): boolean {
    return seq >= seen && nextOfLane(seq + 1n, this.lane!) === seq + 1n;
  }

  /** @param anew triggers were missing: rows may have any id */
  private steerAll(anew: boolean): void {
    if (this.lane === undefined || this.tables.size === 0) return;
    const sequences = this.readSequences();
    const known = new Map(this.highest.all().map(([name, highest]) => [String(name), highest as bigint]));
    for (const [name, steered] of this.tables) {
      const own = sequences.get(steered.table.name) ?? [];
      const before = known.get(name) ?? 0n;
      const wentBack = highestOf(own, 0n) < steered.seen;
      steered.seen = highestOf(own, steered.seen > before ? steered.seen : before);
      if (anew || own.length !== 1 || !this.fits(own[0]!.seq, steered.seen)) this.move(steered, own, anew || wentBack);
      if (steered.seen > before) raise(this.db, name, steered.seen);
    }
  }

  /** @param looksEverywhere the counter may be lower than it was: what is pending tells of ids, too */
  private move(steered: Steered, own: Sequence, looksEverywhere: boolean): void {
    const { table, largest } = steered;
    const ids = [largest.get()![0]];
    if (looksEverywhere) {
      ids.push(
        this.db.prepare(`SELECT max(${id(valueColumn(table.key[0]!))}) FROM ${id(logName(table.name))}`).get()![0],
      );
    }
    for (const given of ids) if (typeof given === "bigint" && given > steered.seen) steered.seen = given;
    if (steered.seen >= LARGEST) return;
    const seq = nextOfLane(steered.seen + 1n, this.lane!) - 1n;
    const [first, ...others] = own;
    if (first === undefined) {
      this.db.prepare("INSERT INTO main.sqlite_sequence(name, seq) VALUES (?, ?)").run(table.name, seq);
      return;
    }
    for (const { rowid } of others) this.db.prepare("DELETE FROM main.sqlite_sequence WHERE rowid = ?").run(rowid);
    if (first.seq !== seq) {
      this.db.prepare("UPDATE main.sqlite_sequence SET seq = ? WHERE rowid = ?").run(seq, first.rowid);
    }
  }

  private readSequences(): Map<string, { rowid: bigint; seq: bigint }[]> {
    const found = new Map<string, { rowid: bigint; seq: bigint }[]>();
    for (const [rowid, name, seq] of this.sequences.all()) {
      // an application may have written anything there
      const row = { rowid: rowid as bigint, seq: typeof seq === "bigint" ? seq : 0n };
      const rows = found.get(String(name));
      if (rows === undefined) found.set(String(name), [row]);
      else rows.push(row);
    }
    return found;
  }
}

function highestOf(sequence: Sequence, least: bigint): bigint {
  return sequence.reduce((highest, { seq }) => seq > highest && seq < LARGEST ? seq : highest, least);
}
