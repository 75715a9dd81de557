/**
 * Plans foreign key repairs. It identifies rows that were displaced by the same record under another ID, finds the rows
 * that reference them and computes their new values. It does not write to the database.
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

/** The limits for one check: rows per foreign key, and the approximate size of all updates. */
const ROWS_AT_ONCE = 500;
const BYTES_AT_ONCE = 512 * 1024;
/** Only this many of the newest displaced rows are tracked, because conflicts may arrive continuously. */
const MOST_GONE = 10_000;

type Row = readonly SqlValue[];

/** A foreign key, resolved to column indexes in the child and parent tables. */
interface Reference {
  readonly columns: readonly number[];
  readonly parent: LocalTable;
  readonly parents: readonly number[];
  readonly isIndexed: boolean;
}

interface ReferringTable {
  /** The case-folded table name. */
  readonly name: string;
  readonly local: LocalTable;
  readonly references: readonly Reference[];
}

/** A row that was or will be deleted, and the duplicate that replaces it. */
interface Succession {
  /** The case-folded table name. */
  readonly table: string;
  readonly gone: Row;
  readonly stayed: Row;
}

/** The update or delete that repairs one row. */
export interface Mend {
  readonly key: Row;
  readonly change: Change;
  /** Set if the row is deleted because it has become a duplicate of another row. */
  readonly joined?: { readonly gone: Row; readonly stayed: Row; readonly local: LocalTable };
}

/** Indexes one table's replacements by the removed rows' values in `columns`. */
interface Known {
  readonly table: string;
  readonly columns: readonly number[];
  readonly byValues: Map<string, Succession>;
}

/** A set of replacements, with indexes that are built on first use. */
class Successions {
  private readonly byColumns = new Map<string, Known>();
  private readonly names = new Set<string>();
  readonly all: Succession[] = [];

  /** Adds a replacement. Returns false if it was already present. */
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

  /** Returns the replacement whose removed row has `values` in `columns`. */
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

/** The findings of one check. Rows are identified by `formatRowId`. */
class Found {
  readonly mends = new Map<string, Mend & { readonly table: string }>();
  bytes = 0;
  /** The rows that redirection would turn into duplicates of other rows. */
  readonly leaving = new Map<string, Succession>();
  /** The references to those rows. */
  readonly referring: { readonly from: string; readonly to: string }[] = [];
  /** The merges whose removed row may have more references than the check has read. */
  readonly unsure = new Set<Succession>();
  private readonly holders = new Map<string, string>();

  /** Reserves UNIQUE values for a row. Returns false if another row in this check has reserved one of them. */
  takes(row: string, values: readonly string[]): boolean {
    if (values.some((value) => (this.holders.get(value) ?? row) !== row)) return false;
    for (const value of values) this.holders.set(value, row);
    return true;
  }

  /**
   * The merges whose removed row is unreferenced and can be deleted. If there is no other work, references from rows
   * that are also being merged are ignored, which breaks cycles.
   */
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
  /** Displaced rows that are confirmed duplicates of their survivors. */
  private gone = new Successions();
  /** Pairs of existing rows that have become the same record. One row of each is deleted once it is unreferenced. */
  private leaving = new Successions();
  /** Displacements that are not confirmed as duplicates yet. They may be confirmed once their parent rows are. */
  private alike: Succession[] = [];
  /** The rows that cannot be repaired, because redirecting them would collide with a different record. */
  private readonly left = new Set<string>();
  /** Caches the results of `findSuccessor`. */
  private readonly successors = new Map<string, Row | undefined>();
  private known: { readonly mapping: NodeParts["mapping"]; readonly tables: readonly ReferringTable[] } | undefined;

  /** @param onUnrepairable Called with the table name when a row cannot be repaired. */
  constructor(
    private readonly db: Database,
    private readonly node: NodeParts,
    private readonly compared: ComparedNode,
    private readonly refused: (table: string) => void,
  ) {}

  /** Tracks the rows that these conflicts displaced. Returns true if a foreign key could reference any of them. */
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

  /** Forgets all tracked rows. */
  forget(): void {
    [this.gone, this.leaving, this.alike] = [new Successions(), new Successions(), []];
    this.left.clear();
  }

  /** Returns repairs by case-folded table name. The result is limited in size, so more may remain. */
  mends(): ReadonlyMap<string, readonly Mend[]> {
    if (this.alike.length + this.gone.all.length === 0) return new Map();
    const { compared, tables } = this;
    // Skip tables that have a capture gap or are parked.
    const gaps = new Set(compared.gaps().map(({ table }) => table));
    const some = tables.filter(({ name }) => !gaps.has(name) && compared.shapeOf(name) !== undefined);
    return compared.atPresent(() => {
      for (const { local } of some) while (!local.pending.step());
      this.successors.clear();
      this.compareAlike();
      return this.look(some);
    });
  }

  /**
   * Plans repairs for the children of displaced rows, then for the children of each row that this causes to be merged.
   */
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

  /** Examines the rows that reference the removed rows of `replacements` through one foreign key. */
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

  /** Plans the redirection of one row. If its new values collide with the same record, plans a merge instead. */
  private mend(table: ReferringTable, key: Row, name: string, found: Found): void {
    const { local, local: { writer, pending } } = table;
    // Discard any earlier plan for this row, because more replacements may be known now.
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
      // Choose by key order. If several nodes found the same pair and chose differently, both rows would be deleted.
      const [gone, stayed] = own < writer.canonical(holder) ? [other, row] : [row, other];
      const succession: Succession = { table: table.name, gone, stayed };
      if (this.leaving.add(succession)) this.successors.clear();
      found.leaving.set(nameOf(table, writer.keyOf(gone)), succession);
    } else if (likeness === "different") {
      this.left.add(name);
      this.refused(local.table.name);
    }
  }

  /** Returns the losing and winning rows of a conflict, or undefined if no foreign key references their table. */
  private successionOf({ table, loser, winner }: Conflict): Succession | undefined {
    const name = fold(this.node.installed.names.current(table)?.name ?? table);
    const isParent = this.tables.some(({ references }) =>
      references.some(({ parent }) => fold(parent.table.name) === name)
    );
    const [gone, stayed] = isParent ? [this.rowOf(loser), this.rowOf(winner)] : [];
    return gone === undefined || stayed === undefined ? undefined : { table: name, gone, stayed };
  }

  /** Classifies the candidates until nothing changes, because confirming parent rows can confirm their children. */
  private compareAlike(): void {
    for (let before = Infinity; this.alike.length < before;) {
      before = this.alike.length;
      this.alike = this.alike.filter((succession) => {
        const { table, gone, stayed } = succession;
        const local = this.localOf(table);
        const likeness = local === undefined ? "different" : this.likeness(gone, stayed, this.tableOf(local));
        if (likeness === "same" && this.gone.add(succession)) this.successors.clear();
        return likeness === "undecided";
      });
    }
  }

  /** Returns the row with its foreign keys redirected to surviving rows, or undefined if none of them changes. */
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

  /** Follows the chain of replacements to a row that exists, and returns its values in `columns`. */
  private findSuccessor({ table, writer }: LocalTable, columns: readonly number[], values: Row): Row | undefined {
    if (values.includes(null)) return undefined;
    const name = fold(table.name);
    const passed = new Set<Succession>();
    for (let at = values;;) {
      const leaving = this.leaving.of(name, columns, at);
      const next = leaving ?? this.gone.of(name, columns, at);
      if (next === undefined || passed.has(next)) return undefined;
      passed.add(next);
      // The displaced row may have been written again.
      if (leaving === undefined && writer.read(writer.keyOf(next.gone)) !== undefined) return undefined;
      const now = writer.read(writer.keyOf(next.stayed));
      at = columns.map((column) => (now ?? next.stayed)[column]!);
      if (now !== undefined) return at;
    }
  }

  /**
   * Decides whether two rows are the same record. All non-key values must match, because two people can choose the same
   * name. The values must also include text or a reference, because two orders can receive the same number.
   * @returns "undecided" if the rows differ only in references, whose parent rows may yet prove to be the same record.
   */
  private likeness(
    some: Row,
    other: Row,
    { local: { table }, references }: ReferringTable,
  ): "same" | "undecided" | "different" {
    const referring = new Set(references.flatMap(({ columns }) => columns));
    const [one, two] = [this.mended(references, some) ?? some, this.mended(references, other) ?? other];
    const said = table.columns.map((_, column) => column).filter((column) => !table.keyIndexes.includes(column));
    const differing = said.filter((column) => !same(one[column]!, two[column]!));
    const isOther = differing.some((column) => !referring.has(column) || one[column] === null || two[column] === null);
    const isSaid = said.some((column) =>
      one[column] instanceof SqlText || (referring.has(column) && one[column] !== null)
    );
    return isOther || !isSaid ? "different" : differing.length > 0 ? "undecided" : "same";
  }

  /** The tables that have a repairable foreign key. */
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

  /**
   * Resolves a foreign key. Returns undefined if it does not match the parent's columns, or if it is part of the
   * child's primary key, because a different key would make it a different row.
   */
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

  /** Converts a row from the conflict log to the table's current columns. */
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

/** Reads a row. Returns undefined if it is missing or has a pending entry. */
function readRow({ pending, writer }: LocalTable, key: Row): Row | undefined {
  return pending.newestAbout(key) === undefined ? writer.read(key) : undefined;
}

function nameOf({ name, local }: Pick<ReferringTable, "name" | "local">, key: Row): string {
  return `${name}\n${local.writer.canonical(key)}`;
}

function placesOf(names: readonly string[], columns: readonly string[]): number[] {
  return names.map((name) => columns.findIndex((column) => fold(column) === name));
}
