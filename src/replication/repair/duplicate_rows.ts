/**
 * Knows which rows are gone because another node had inserted the same record under another id, which rows refer to them, and what
 * these are to be. It changes nothing.
 */
import type { LocalTable, Target } from "../apply/table_mapping.ts";
import type { ComparedNode, NodeParts } from "./engine_context.ts";
import type { Database } from "../../core/database_interface.ts";
import type { Conflict } from "../../sqlite/metadata/conflicts.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { type ForeignKey, hasIndexOver, readForeignKeys, rowsWith } from "../../sqlite/catalog/foreign_keys.ts";
import { same } from "../../sqlite/writer/row_writer.ts";
import {
  bytesOf,
  type Change,
  OP_DELETE,
  OP_UPDATE,
  SqlText,
  type SqlValue,
  type TableChanges,
} from "../../wire/change.ts";
import { canonicalKey } from "../../wire/row_key.ts";

/** Rows that are looked at together, and about so many bytes */
const ROWS_AT_ONCE = 500;
const BYTES_AT_ONCE = 512 * 1024;
/** Of rows that are gone, the newest that are known: there may be more all the time */
const MOST_GONE = 10_000;

type Row = readonly SqlValue[];

/** Columns by which rows of a table refer to another one, and those that they refer to. */
interface Reference {
  readonly columns: readonly number[];
  readonly parent: LocalTable;
  readonly parents: readonly number[];
  readonly isIndexed: boolean;
}

interface ReferringTable {
  /** folded */
  readonly name: string;
  readonly local: LocalTable;
  readonly references: readonly Reference[];
}

/** A row that is gone, or goes, and the same record that is there instead. */
interface Succession {
  /** folded */
  readonly table: string;
  readonly gone: Row;
  readonly stayed: Row;
}

/** What becomes of a row that refers to what is gone. */
export interface Mend {
  readonly key: Row;
  readonly change: Change;
  /** it goes, since it has become the same record as another row */
  readonly joined?: { readonly gone: Row; readonly stayed: Row; readonly local: LocalTable };
}

/** Successions of a table, by the values that the rows which are gone have in some columns. */
interface Known {
  readonly table: string;
  readonly columns: readonly number[];
  readonly byValues: Map<string, Succession>;
}

class Successions {
  private readonly byColumns = new Map<string, Known>();
  private readonly names = new Set<string>();
  readonly all: Succession[] = [];

  /** @returns whether it is new */
  add(succession: Succession): boolean {
    const { table, gone, stayed } = succession;
    const name = `${table}\n${canonicalKey([...gone, ...stayed], [])}`;
    if (this.names.has(name)) return false;
    this.names.add(name);
    this.all.push(succession);
    for (const some of this.byColumns.values()) {
      if (some.table === table) some.byValues.set(valuesIn(gone, some.columns), succession);
    }
    return true;
  }

  of(table: string, columns: readonly number[], values: Row): Succession | undefined {
    const name = `${table}\n${columns.join()}`;
    let some = this.byColumns.get(name);
    if (some === undefined) {
      const those = this.all.filter((succession) => succession.table === table);
      const byValues = new Map(those.map((one) => [valuesIn(one.gone, columns), one]));
      this.byColumns.set(name, some = { table, columns, byValues });
    }
    return some.byValues.get(canonicalKey(values, []));
  }
}

/** What one look at the tables has found so far. Rows are named by their table and key. */
class Found {
  readonly mends = new Map<string, Mend & { readonly table: string }>();
  bytes = 0;
  /** rows that have become the same record as another one */
  readonly leaving = new Map<string, Succession>();
  /** which rows refer to them */
  readonly referring: { readonly from: string; readonly to: string }[] = [];
  /** those to which more rows may refer */
  readonly unsure = new Set<Succession>();
  private readonly holders = new Map<string, string>();

  /** Takes UNIQUE values for a row. @returns whether no other row of this look gets them */
  takes(row: string, values: readonly string[]): boolean {
    if (values.some((value) => (this.holders.get(value) ?? row) !== row)) return false;
    for (const value of values) this.holders.set(value, row);
    return true;
  }

  /** Those that leave, and to which nothing refers; or only others that leave, where nothing else is to be done. */
  get unneeded(): Succession[] {
    const left = [...this.leaving].filter(([, succession]) => !this.unsure.has(succession));
    const needed = new Set(this.referring.map(({ to }) => to));
    const free = left.filter(([row]) => !needed.has(row));
    if (free.length > 0 || this.mends.size > 0) return free.map(([, succession]) => succession);
    const others = new Set(this.referring.filter(({ from }) => !this.leaving.has(from)).map(({ to }) => to));
    return left.filter(([row]) => !others.has(row)).map(([, succession]) => succession);
  }
}

export class SameRecords {
  private gone = new Successions();
  /** two rows have become the same record: the first one goes once nothing refers to it */
  private leaving = new Successions();
  /** rows that were displaced, and those that are there instead: the same record, or they may be once those are that they refer to */
  private alike: Succession[] = [];
  /** rows that stay as they are: with the new reference, another record would be there twice */
  private readonly left = new Set<string>();
  /** what takes the place of some values that refer to a row */
  private readonly successors = new Map<string, Row | undefined>();
  private known: { readonly mapping: NodeParts["mapping"]; readonly tables: readonly ReferringTable[] } | undefined;

  /** @param refused is told of the table of a row that stays as it is */
  constructor(
    private readonly db: Database,
    private readonly node: NodeParts,
    private readonly compared: ComparedNode,
    private readonly refused: (table: string) => void,
  ) {}

  /** @returns whether rows may refer to some of those that were displaced */
  learn(conflicts: readonly Conflict[]): boolean {
    const some = conflicts.flatMap((conflict) => this.successionOf(conflict) ?? []);
    this.alike = [...this.alike, ...some].slice(-MOST_GONE);
    if (this.gone.all.length > MOST_GONE) {
      const newest = this.gone.all.slice(-MOST_GONE / 2);
      this.gone = new Successions();
      for (const succession of newest) this.gone.add(succession);
    }
    return some.length > 0;
  }

  /** Nothing that refers to them comes any more. */
  forget(): void {
    [this.gone, this.leaving, this.alike] = [new Successions(), new Successions(), []];
    this.left.clear();
  }

  /** What becomes of rows that refer to what is gone, by folded table: of some of them at least. */
  mends(): ReadonlyMap<string, readonly Mend[]> {
    if (this.alike.length + this.gone.all.length === 0) return new Map();
    const { compared, tables } = this;
    // what is being compared with another node's, or waits here, stays as it is
    const gaps = new Set(compared.gaps().map(({ table }) => table));
    const some = tables.filter(({ name }) => !gaps.has(name) && compared.shapeOf(name) !== undefined);
    return compared.atPresent(() => {
      for (const { local } of some) while (!local.pending.step());
      this.successors.clear();
      this.compareAlike();
      return this.look(some);
    });
  }

  private look(tables: readonly ReferringTable[]): Map<string, Mend[]> {
    const found = new Found();
    this.leaving = new Successions();
    let some: readonly Succession[] = this.gone.all;
    for (let seen = 0; some.length > 0; some = this.leaving.all.slice(seen)) {
      seen = this.leaving.all.length;
      for (const table of tables) {
        for (const reference of table.references) this.lookAt(table, reference, some, found);
      }
    }
    const mends = [...found.mends.values()];
    for (const { table, gone, stayed } of found.unneeded) {
      const { local } = tables.find(({ name }) => name === table)!;
      const key = local.writer.keyOf(gone);
      const change: Change = { op: OP_DELETE, seq: 0, stamp: 0n, values: key };
      mends.push({ table, key, change, joined: { gone, stayed, local } });
    }
    return Map.groupBy(mends, ({ table }) => table);
  }

  /** Looks at rows of a table that refer to some that are gone, or leave. */
  private lookAt(table: ReferringTable, reference: Reference, some: readonly Succession[], found: Found): void {
    const { parent, parents } = reference;
    const [name, areGone] = [fold(parent.table.name), some === this.gone.all];
    const those = some.filter((succession) => succession.table === name);
    const limit = ROWS_AT_ONCE + this.left.size;
    const rows = rowsWith(this.db, {
      table: table.local.table,
      columns: reference.columns,
      values: those.map(({ gone }): Row => parents.map((place) => gone[place]!)).filter((row) => !row.includes(null)),
      missing: areGone ? { table: parent.table, columns: parents } : undefined,
      isIndexed: reference.isIndexed,
      limit,
    }, this.node.installed.schema.encoding);
    if (!areGone && rows.length >= limit) { for (const succession of those) found.unsure.add(succession); }
    for (const { key, values } of rows) {
      const from = nameOf(table, key);
      const leaving = this.leaving.of(name, parents, values);
      if (leaving !== undefined) {
        found.referring.push({ from, to: nameOf({ name, local: parent }, parent.writer.keyOf(leaving.gone)) });
      }
      if (found.bytes < BYTES_AT_ONCE) this.mend(table, key, from, found);
    }
  }

  private mend(table: ReferringTable, key: Row, name: string, found: Found): void {
    const { local, local: { writer, pending } } = table;
    // it may have been looked at before more was known
    found.mends.delete(name);
    const row = readRow(local, key);
    const values = row && !this.left.has(name) ? this.mended(table.references, row) : undefined;
    if (row === undefined || values === undefined || !found.takes(name, pending.uniqueNames(values))) return;
    const own = writer.canonical(key);
    const holder = writer.holdersOf(values).find((other) => writer.canonical(other) !== own);
    if (holder === undefined) {
      found.bytes += bytesOf(values);
      found.mends.set(name, { table: table.name, key, change: { op: OP_UPDATE, seq: 0, stamp: 0n, values } });
      return;
    }
    const other = readRow(local, holder);
    if (other === undefined) return;
    const likeness = this.likeness(values, other, table);
    if (likeness === "same") {
      // several nodes may find the same two: both would be gone if each had another choice
      const [gone, stayed] = own < writer.canonical(holder) ? [other, row] : [row, other];
      const succession = { table: table.name, gone, stayed };
      if (this.leaving.add(succession)) this.successors.clear();
      found.leaving.set(nameOf(table, writer.keyOf(gone)), succession);
    } else if (likeness === "other") {
      this.left.add(name);
      this.refused(local.table.name);
    }
  }

  private successionOf({ table, loser, winner }: Conflict): Succession | undefined {
    const name = fold(this.node.installed.names.current(table)?.name ?? table);
    const isParent = this.tables.some(({ references }) =>
      references.some(({ parent }) => fold(parent.table.name) === name)
    );
    const [gone, stayed] = isParent ? [this.rowOf(loser), this.rowOf(winner)] : [];
    return gone === undefined || stayed === undefined ? undefined : { table: name, gone, stayed };
  }

  /** Two rows may be the same record once those are that they refer to. */
  private compareAlike(): void {
    for (let before = Infinity; this.alike.length < before;) {
      before = this.alike.length;
      this.alike = this.alike.filter((succession) => {
        const { table, gone, stayed } = succession;
        const local = this.localOf(table);
        const likeness = local === undefined ? "other" : this.likeness(gone, stayed, this.tableOf(local));
        if (likeness === "same" && this.gone.add(succession)) this.successors.clear();
        return likeness === "alike";
      });
    }
  }

  /** The row with references to what is there. @returns undefined when none of them can be mended */
  private mended(references: readonly Reference[], row: Row): SqlValue[] | undefined {
    const mended = [...row];
    for (const { columns, parent, parents } of references) {
      const successor = this.successorOf(parent, parents, columns.map((column) => row[column]!));
      if (successor !== undefined) columns.forEach((column, i) => mended[column] = successor[i]!);
    }
    return mended.every((value, column) => same(value, row[column]!)) ? undefined : mended;
  }

  private successorOf(parent: LocalTable, columns: readonly number[], values: Row): Row | undefined {
    const name = `${parent.table.name}\n${columns.join()}\n${canonicalKey(values, [])}`;
    if (!this.successors.has(name)) this.successors.set(name, this.findSuccessor(parent, columns, values));
    return this.successors.get(name);
  }

  /** The values that the row which is there instead has in these columns. */
  private findSuccessor({ table, writer }: LocalTable, columns: readonly number[], values: Row): Row | undefined {
    if (values.includes(null)) return undefined;
    const name = fold(table.name);
    const passed = new Set<Succession>();
    for (let at = values;;) {
      const leaving = this.leaving.of(name, columns, at);
      const next = leaving ?? this.gone.of(name, columns, at);
      if (next === undefined || passed.has(next)) return undefined;
      passed.add(next);
      // it may have come back
      if (leaving === undefined && writer.read(writer.keyOf(next.gone)) !== undefined) return undefined;
      const now = writer.read(writer.keyOf(next.stayed));
      at = columns.map((column) => (now ?? next.stayed)[column]!);
      if (now !== undefined) return at;
    }
  }

  /**
   * Two people who have chosen one name are not one person: all but the ids must be the same. Nor are two orders that got one
   * number: some word must be among it, or another row that it refers to. Rows are alike when they may become the same record.
   */
  private likeness(
    some: Row,
    other: Row,
    { local: { table }, references }: ReferringTable,
  ): "same" | "alike" | "other" {
    const referring = new Set(references.flatMap(({ columns }) => columns));
    const [one, two] = [this.mended(references, some) ?? some, this.mended(references, other) ?? other];
    const said = table.columns.map((_, column) => column).filter((column) => !table.keyIndexes.includes(column));
    const differing = said.filter((column) => !same(one[column]!, two[column]!));
    const isOther = differing.some((column) => !referring.has(column) || one[column] === null || two[column] === null);
    const isSaid = said.some((column) =>
      one[column] instanceof SqlText || (referring.has(column) && one[column] !== null)
    );
    return isOther || !isSaid ? "other" : differing.length > 0 ? "alike" : "same";
  }

  /** Those that refer to other ones. */
  private get tables(): readonly ReferringTable[] {
    const { mapping } = this.node;
    if (this.known?.mapping === mapping) return this.known.tables;
    const keys = Map.groupBy(readForeignKeys(this.db), ({ from }) => from);
    const tables = [...keys].flatMap(([name, keys]): ReferringTable[] => {
      const local = this.localOf(name);
      const references = local === undefined ? [] : keys.flatMap((key) => this.referenceOf(local, key) ?? []);
      return local === undefined || references.length === 0 ? [] : [{ name, local, references }];
    });
    this.known = { mapping, tables };
    return tables;
  }

  private tableOf(local: LocalTable): ReferringTable {
    const name = fold(local.table.name);
    return this.tables.find((table) => table.name === name) ?? { name, local, references: [] };
  }

  /** Undefined where it fits no key of its parent, or is a part of the row's own: with another key it would be another row. */
  private referenceOf(
    { table }: LocalTable,
    { to, columns: names, parents: named }: ForeignKey,
  ): Reference | undefined {
    const parent = this.localOf(to);
    if (parent === undefined) return undefined;
    const columns = placesOf(names, table.columns);
    const parents = placesOf(named.length > 0 ? named : parent.table.key.map(fold), parent.table.columns);
    const isOdd = [...columns, ...parents].includes(-1) || columns.length !== parents.length;
    if (isOdd || columns.some((column) => table.keyIndexes.includes(column))) return undefined;
    return { columns, parent, parents, isIndexed: hasIndexOver(this.db, table, columns) };
  }

  private localOf(name: string): LocalTable | undefined {
    return this.targetOf(this.node.mapping.logs.get(name)?.shape)?.local;
  }

  private targetOf(shape: Parameters<NodeParts["mapping"]["of"]>[0] | undefined) {
    const target: Target | undefined = shape && this.node.mapping.of(shape);
    return target?.kind === "write" ? target : undefined;
  }

  /** A noted row by the columns of the table as it is. */
  private rowOf(noted: TableChanges | undefined): Row | undefined {
    const target = this.targetOf(noted);
    if (noted === undefined || target === undefined) return undefined;
    const { local: { writer }, mapping } = target;
    return writer.laidOn(undefined, mapping.carried, noted.changes[0]!.values).map((value) => value ?? null);
  }
}

function valuesIn(row: Row, columns: readonly number[]): string {
  return canonicalKey(columns.map((column) => row[column]!), []);
}

/** Undefined while something about it is pending, too. */
function readRow({ pending, writer }: LocalTable, key: Row): Row | undefined {
  return pending.newestAbout(key) === undefined ? writer.read(key) : undefined;
}

function nameOf({ name, local }: Pick<ReferringTable, "name" | "local">, key: Row): string {
  return `${name}\n${local.writer.canonical(key)}`;
}

function placesOf(names: readonly string[], columns: readonly string[]): number[] {
  return names.map((name) => columns.findIndex((column) => fold(column) === name));
}
