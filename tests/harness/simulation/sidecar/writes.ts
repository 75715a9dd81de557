/** Generates the application's transactions. None changes a value whose latest write its node has not seen. */
import { Random } from "../../runner/random.ts";
import type { SidecarCluster } from "./cluster.ts";
import { ExpectedRow, type Value, type Values } from "./expected.ts";
import type { Sidecar } from "./node.ts";
import { MIGRATION } from "./releases.ts";
import { ARCHIVED, type Column, COUNTER, FIRST_SCHEMA, FLAG_TYPE, PARENT, type Schema, valueSql } from "./schema.ts";

/** More than the blocks of four nodes hold. */
const BULK_ROWS = 270;
const UNIQUE_COLUMN = "slug";

type Assignment = readonly [Column, Value];

interface VisibleRow {
  readonly row: ExpectedRow;
  readonly seen: Values;
}

/** One change, inside a transaction that is certain to commit. */
class Write {
  private readonly cluster: SidecarCluster;
  private readonly schema: Schema;

  /** @param name a text that no other write uses */
  constructor(private readonly node: Sidecar, private readonly random: Random, private readonly name: string) {
    this.cluster = node.world;
    this.schema = node.schema;
  }

  perform(): void {
    const { random, cluster } = this;
    const table = random.pick(["post", ...Object.keys(FIRST_SCHEMA), Object.keys(this.schema).at(-1)!]);
    if (!this.mayWrite(table)) return;
    const dice = random.below(20);
    if (dice < 2 && cluster.has("bulk") && table === PARENT) this.insertMany(table);
    else if (dice < 6) this.insert(table);
    else if (dice < 9) this.delete(table);
    else if (dice < 11 && cluster.has("move")) this.moveUniqueValue();
    else if (dice > 14 && cluster.has("sum")) this.count();
    else this.update(table);
  }

  private mayWrite(table: string): boolean {
    return this.cluster.has("uncaptured") || this.node.isCaptured(table);
  }

  private run(table: string, sql: string): void {
    const { node, cluster } = this;
    cluster.tell(node.name, node.isCaptured(table) ? sql : `${sql} -- without triggers`);
    cluster.counters.add("writes");
    cluster.ledger.observe(node, () => node.app.exec(sql));
  }

  /** Each run of a migration inserts its own row, and only equal rows become one. Those are left alone for a round. */
  private listVisible(table: string): VisibleRow[] {
    const { expected } = this.cluster;
    return this.node.read(table, this.schema).filter(({ text }) => text !== ARCHIVED).flatMap((seen) => {
      const row = expected.rows.get(String(seen.token));
      if (row === undefined || expected.isContested(row)) return [];
      return row.deletion !== undefined || row.inserter === MIGRATION ? [] : [{ row, seen }];
    });
  }

  /** The choice rarely depends on the other rows, so a history keeps its meaning when actions are left out. */
  private choose(rows: readonly VisibleRow[]): VisibleRow | undefined {
    const salt = this.random.below(2 ** 31);
    const rank = ({ row }: VisibleRow) =>
      new Random([...row.token].reduce((hash, letter) => Math.imul(hash, 31) + letter.charCodeAt(0), salt)).next();
    return rows.map((row) => ({ row, rank: rank(row) })).sort((a, b) => a.rank - b.rank)[0]?.row;
  }

  /** Returns a value other than `current`, or undefined if there is none. */
  private drawValue({ id, type }: Column, current?: Value): Value | undefined {
    if (type === FLAG_TYPE) return current === 1 ? 0 : 1;
    if (this.random.below(3) === 0 && !type.includes("NOT NULL") && current !== null) return null;
    if (id !== PARENT) return this.name;
    return this.choose(this.listVisible(PARENT).filter(({ row }) => row.token !== current))?.row.token;
  }

  private insert(table: string): void {
    const isRequired = ({ type }: Column) => type.includes("NOT NULL") && type !== FLAG_TYPE;
    const columns = this.schema[table]!.filter((one) =>
      one.id !== "id" && (isRequired(one) || this.random.below(3) === 0)
    );
    const values = Object.fromEntries(columns.map((one) => [one.id, this.drawValue(one)]));
    if (Object.values(values).includes(undefined)) return;
    const deletedParent = PARENT in values ? this.findDeletedParent() : undefined;
    if (deletedParent !== undefined) values[PARENT] = deletedParent;
    const literals = columns.map(({ id }) => valueSql(id, values[id]!));
    this.run(table, `INSERT INTO ${table}(${columns.map(({ name }) => name)}) VALUES (${literals.join(", ")})`);
    expectInsert(this.node, table, values as Values);
    if (deletedParent !== undefined) expectDeclaredAction(this.cluster.expected.rows.get(this.name)!);
  }

  /** Returns the token of a row whose delete has not arrived. */
  private findDeletedParent(): Value | undefined {
    const { cluster, node, schema } = this;
    if (!cluster.has("orphan")) return undefined;
    const isDeleted = ({ token }: Values) => cluster.expected.rows.get(String(token))?.deletion?.isUncaptured === false;
    return node.read(PARENT, schema).find(isDeleted)?.token;
  }

  private insertMany(table: string): void {
    const text = this.schema[table]!.find(({ id }) => id === "text")!;
    const numbers = `WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${BULK_ROWS})`;
    this.run(table, `${numbers} INSERT INTO ${table}(token, ${text.name}) SELECT '${this.name}-' || i, 'bulk' FROM n`);
    for (let i = 1; i <= BULK_ROWS; i++) expectInsert(this.node, table, { token: `${this.name}-${i}`, text: "bulk" });
  }

  private update(table: string): void {
    const target = this.choose(this.listVisible(table));
    if (target === undefined) return;
    const columns = this.schema[table]!.filter(({ id }) => !["id", "token", COUNTER].includes(id));
    const chosen = new Set(Array.from({ length: this.random.pick([1, 1, 2]) }, () => this.random.pick(columns)));
    const changes = [...chosen].flatMap((one) => {
      const value = this.drawValue(one, target.seen[one.id]);
      return value !== undefined && this.isWritable(target, one.id) ? [[one, value] as const] : [];
    });
    if (this.resemblesBackfill(table, changes)) {
      if (!this.cluster.has("ambiguous")) return;
      this.cluster.expected.contest(table, target.seen);
    }
    if (changes.length > 0) this.assign(target.row, changes);
  }

  /** Returns true for an update that clears a new column, or changes it along with another before a trigger has it. */
  private resemblesBackfill(table: string, changes: readonly Assignment[]): boolean {
    const { cluster, node } = this;
    const repeatable = cluster.has("repeat") ? cluster.releases.slice(cluster.settledReleases) : [];
    return changes.some(([{ id }, value]) =>
      repeatable.some(({ fills }) => fills.get(id)?.("a token")) &&
      (value === null || (changes.length > 1 && !node.isCaptured(table, id)))
    );
  }

  /** Only a captured change shows its amount. */
  private count(): void {
    const row = this.choose(this.listVisible(PARENT).slice(0, 2))?.row;
    if (row === undefined || !this.node.isCaptured(PARENT)) return;
    const amount = this.random.pick([1, 1, 10, -3]);
    this.run(PARENT, `UPDATE post SET ${COUNTER} = ${COUNTER} + ${amount} WHERE token = '${row.token}'`);
    row.set(COUNTER, Number(row.cells.get(COUNTER)!.allowed[0]) + amount, "the sum");
  }

  private isWritable({ row, seen }: VisibleRow, columnId: string): boolean {
    const { node: { name }, cluster } = this;
    const isFree = (id: string) => id === COUNTER || row.isWritable(id, name, seen);
    const isMerged = cluster.mergesUniqueUpdates && row.restored === undefined;
    if (!isMerged && columnId === UNIQUE_COLUMN) return row.cells.keys().every(isFree);
    return row.isWritable(columnId, name, seen) &&
      (cluster.mergesUniqueUpdates || row.table !== PARENT || isFree(UNIQUE_COLUMN));
  }

  private assign(row: ExpectedRow, changes: readonly Assignment[]): void {
    const assignments = changes.map(([{ id, name }, value]) => `${name} = ${valueSql(id, value)}`);
    this.run(row.table, `UPDATE ${row.table} SET ${assignments.join(", ")} WHERE token = '${row.token}'`);
    for (const [{ id }, value] of changes) row.set(id, value, this.node.name, !this.node.isCaptured(row.table));
    if (changes.some(([{ name }]) => !this.node.isCaptured(row.table, name))) row.unloggedWriters.add(this.node.name);
  }

  private moveUniqueValue(): void {
    const slug = this.schema.post!.find(({ id }) => id === UNIQUE_COLUMN)!;
    const rows = this.listVisible("post").filter((one) => this.isWritable(one, slug.id));
    const from = this.choose(rows.filter(({ seen }) => seen.slug !== null));
    const to = this.choose(rows.filter((one) => one !== from));
    if (from === undefined || to === undefined || !this.node.isCaptured("post")) return;
    this.assign(from.row, [[slug, null]]);
    this.assign(to.row, [[slug, from.seen.slug!]]);
  }

  private isDeletable(target: VisibleRow): boolean {
    return target.row.cells.keys().every((id) => this.isWritable(target, id));
  }

  /** Returns true for a child that another node has inserted, and that nothing has changed since. */
  private mayBeOrphaned({ inserter, cells }: ExpectedRow): boolean {
    return this.cluster.has("orphan") && inserter !== undefined && cells.get(PARENT)!.writer === undefined;
  }

  private delete(table: string): void {
    const { node, cluster } = this;
    const target = this.choose(this.listVisible(table));
    if (target === undefined || !this.isDeletable(target)) return;
    const { token } = target.row;
    const visible = table === PARENT ? ["comment", "session"].flatMap((child) => this.listVisible(child)) : [];
    const children = visible.filter(({ seen }) => seen[PARENT] === token);
    if (!children.every((child) => this.isDeletable(child) && this.mayWrite(child.row.table))) return;
    const others = [...cluster.expected.rows.values()].filter((row) => {
      const { allowed = [], former = [] } = row.cells.get(PARENT) ?? {};
      return [...allowed, ...former].includes(token) && !children.some((child) => child.row === row);
    });
    if (!others.every((row) => this.mayBeOrphaned(row) && node.isCaptured(table))) return;
    this.run(table, `DELETE FROM ${table} WHERE token = '${token}'`);
    for (const row of others) expectDeclaredAction(row);
    for (const { row } of [target, ...children]) {
      const isUncaptured = !node.isCaptured(row.table);
      if (row === target.row || row.table === "comment") row.deletion = { writer: node.name, isUncaptured };
      else row.set(PARENT, null, node.name, isUncaptured);
    }
  }
}

/** The insert may count as earlier or later than the migrations that its node lacks. */
export function expectInsert(node: Sidecar, table: string, values: Values): void {
  const { schema, world: { releases, expected } } = node;
  const row = new ExpectedRow(table, String(values.token), {}, node.name);
  for (const { id, initial } of releases.at(-1)!.schema[table]!.filter(({ id }) => id !== "id")) {
    const isKnown = schema[table]!.some((one) => one.id === id);
    const filled = isKnown ? [] : releases.flatMap(({ fills }) => fills.get(id)?.(row.token) ?? []);
    row.cells.set(id, { allowed: [values[id] ?? initial, ...filled], former: [] });
  }
  row.isUntraceable = table === "session" && !node.isCaptured(table);
  expected.add(row);
}

function expectDeclaredAction(child: ExpectedRow): void {
  child.isLateChild = true;
  if (child.table === "comment") child.deletion = { writer: "ON DELETE CASCADE", isUncaptured: false };
  else child.set(PARENT, null, "ON DELETE SET NULL");
}

export function write(node: Sidecar, random: Random, name: string): void {
  transact(node, () => {
    for (const letter of random.pick(["a", "abc", "abcde"])) {
      new Write(node, new Random(random.below(2 ** 31)), name + letter).perform();
    }
    node.world.votes.cast(node);
  });
}

/** Commits a transaction, unless Marmot has a lock. */
export function transact(node: Sidecar, work: () => void, durability: "synced" | "unsynced" = "synced"): void {
  try {
    node.app.exec("BEGIN EXCLUSIVE");
  } catch (error) {
    if (String(error).includes("locked")) return;
    throw error;
  }
  work();
  node.app.exec("COMMIT");
  if (durability === "synced") node.disk?.beginSync()();
  node.alive?.fileChanged(false);
}
