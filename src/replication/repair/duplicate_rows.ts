/**
 * Plans foreign key repairs. It identifies rows that were displaced by the same record under another ID, finds the rows
 * that reference them and computes their new values. It does not write to the database.
 */
import type { ApplyTarget, LocalTable } from "../apply/table_mapping.ts";
import type { EngineComponents, RepairContext } from "./context.ts";
import type { DisplacedParent } from "./delete_actions.ts";
import type { Database } from "../../core/database_interface.ts";
import type { Conflict } from "../../sqlite/metadata/conflicts.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { findRowsByValues, type Link, listLinks, readForeignKeys } from "../../sqlite/catalog/foreign_keys.ts";
import {
  type Change,
  estimateBytes,
  isIdenticalValue,
  OP_DELETE,
  OP_UPDATE,
  SqlText,
  type SqlValue,
  type TableChanges,
} from "../../wire/change.ts";
import { canonicalKey } from "../../wire/row_key.ts";

/** The limits for one check: rows per foreign key, and the approximate size of all updates. */
const MAX_CHECK_ROWS = 500;
const MAX_CHECK_BYTES = 512 * 1024;
/** Only this many of the newest displaced rows are tracked, because conflicts may arrive continuously. */
const MAX_TRACKED_ROWS = 10_000;

/** Matches the columns in which frameworks record when a row was written. */
const WRITE_TIME_COLUMN = /^(date_?)?(created|inserted|updated|modified)(_?(at|on|date|time))?$/i;
/** Matches the columns that hold a name. Unlike a generated number or code, a name is equal by intent. */
const NAME_COLUMN = /(name|title|label|slug|tag)$/i;

type Row = readonly SqlValue[];

/** A foreign key, resolved to column indexes in the child and parent tables. */
interface Reference extends Pick<Link, "columns" | "parentColumns" | "isIndexed"> {
  readonly parent: LocalTable;
}

interface ChildTable {
  /** The case-folded table name. */
  readonly name: string;
  readonly local: LocalTable;
  readonly references: readonly Reference[];
}

/** A row that was or will be deleted, and the duplicate that replaces it. */
interface Replacement {
  /** The case-folded table name. */
  readonly table: string;
  readonly removed: Row;
  readonly survivor: Row;
}

/** The update or delete that repairs one row. */
export interface RowRepair {
  readonly key: Row;
  readonly change: Change;
  /** Set if the row is deleted because it has become a duplicate of another row. */
  readonly merged?: { readonly removed: Row; readonly survivor: Row; readonly local: LocalTable };
}

type ConflictId = Pick<Conflict, "id" | "time" | "winnerNode" | "loserNode">;

/** Indexes one table's replacements by the removed rows' values in `columns`. */
interface ReplacementIndex {
  readonly table: string;
  readonly columns: readonly number[];
  readonly byValues: Map<string, Replacement>;
}

/** A set of replacements, with indexes that are built on first use. */
class ReplacementSet {
  private readonly byColumns = new Map<string, ReplacementIndex>();
  private readonly ids = new Set<string>();
  readonly all: Replacement[] = [];

  /** Adds a replacement. Returns false if it was already present. */
  add(replacement: Replacement): boolean {
    const { table, removed, survivor } = replacement;
    const name = `${table}\n${canonicalKey([...removed, ...survivor], [])}`;
    if (this.ids.has(name)) return false;
    this.ids.add(name);
    this.all.push(replacement);
    for (const index of this.byColumns.values()) {
      if (index.table === table) index.byValues.set(serializeColumns(removed, index.columns), replacement);
    }
    return true;
  }

  /** Returns the replacement whose removed row has `values` in `columns`. */
  find(table: string, columns: readonly number[], values: Row): Replacement | undefined {
    const name = `${table}\n${columns.join()}`;
    let index = this.byColumns.get(name);
    if (index === undefined) {
      const inTable = this.all.filter((replacement) => replacement.table === table);
      const byValues = new Map(
        inTable.map((replacement) => [serializeColumns(replacement.removed, columns), replacement]),
      );
      this.byColumns.set(name, index = { table, columns, byValues });
    }
    return index.byValues.get(canonicalKey(values, []));
  }
}

/** The findings of one check. Rows are identified by `formatRowId`. */
class CheckResult {
  readonly repairs = new Map<string, RowRepair & { readonly table: string }>();
  bytes = 0;
  /** The rows that redirection would turn into duplicates of other rows. */
  readonly merges = new Map<string, Replacement>();
  /** The references to those rows. */
  readonly mergeReferences: { readonly from: string; readonly to: string }[] = [];
  /** The merges whose removed row may have more references than the check has read. */
  readonly incomplete = new Set<Replacement>();
  private readonly reservations = new Map<string, string>();

  /** Reserves UNIQUE values for a row. Returns false if another row in this check has reserved one of them. */
  reserve(row: string, values: readonly string[]): boolean {
    if (values.some((value) => (this.reservations.get(value) ?? row) !== row)) return false;
    for (const value of values) this.reservations.set(value, row);
    return true;
  }

  /**
   * The merges whose removed row is unreferenced and can be deleted. If there is no other work, references from rows
   * that are also being merged are ignored, which breaks cycles.
   */
  get deletableMerges(): Replacement[] {
    const complete = [...this.merges].filter(([, replacement]) => !this.incomplete.has(replacement));
    const referenced = new Set(this.mergeReferences.map(({ to }) => to));
    const unreferenced = complete.filter(([row]) => !referenced.has(row));
    if (unreferenced.length > 0 || this.repairs.size > 0) return unreferenced.map(([, replacement]) => replacement);
    const referencedByKeptRows = new Set(
      this.mergeReferences.filter(({ from }) => !this.merges.has(from)).map(({ to }) => to),
    );
    return complete.filter(([row]) => !referencedByKeptRows.has(row)).map(([, replacement]) => replacement);
  }
}

export class DuplicateRows {
  /** Displaced rows that are confirmed duplicates of their survivors. */
  private displaced = new ReplacementSet();
  /** Pairs of existing rows that have become the same record. One row of each is deleted once it is unreferenced. */
  private merges = new ReplacementSet();
  /** Displacements that are not confirmed as duplicates yet. They may be confirmed once their parent rows are. */
  private candidates: (Replacement & { readonly conflict: ConflictId })[] = [];
  /** The conflicts whose rows have been confirmed as duplicates. The caller marks and removes them. */
  readonly confirmed: ConflictId[] = [];
  /** The displaced rows that are confirmed to be different records, so that nothing takes their place. */
  lost: DisplacedParent[] = [];
  /** The rows that cannot be repaired, because redirecting them would collide with a different record. */
  private readonly unrepairable = new Set<string>();
  /** Caches the results of `findSuccessor`. */
  private readonly successors = new Map<string, Row | undefined>();
  private tableCache:
    | {
      readonly mapping: EngineComponents["mapping"];
      readonly tables: readonly ChildTable[];
      /** The tables whose column `id` is a foreign key. */
      readonly referringIds: ReadonlySet<string>;
    }
    | undefined;

  /** @param onUnrepairable Called with the table name when a row cannot be repaired. */
  constructor(
    private readonly db: Database,
    private readonly node: EngineComponents,
    private readonly context: RepairContext,
    private readonly onUnrepairable: (table: string) => void,
  ) {}

  /** Tracks the rows that these conflicts displaced. Returns true if any of them may be a duplicate. */
  trackConflicts(conflicts: readonly Conflict[]): boolean {
    const added = conflicts.flatMap((conflict) => {
      const replacement = this.toReplacement(conflict);
      const { id, time, winnerNode, loserNode } = conflict;
      return replacement === undefined ? [] : { ...replacement, conflict: { id, time, winnerNode, loserNode } };
    });
    this.candidates = [...this.candidates, ...added].slice(-MAX_TRACKED_ROWS);
    this.lost = this.lost.slice(-MAX_TRACKED_ROWS);
    if (this.displaced.all.length > MAX_TRACKED_ROWS) {
      const newest = this.displaced.all.slice(-MAX_TRACKED_ROWS / 2);
      this.displaced = new ReplacementSet();
      for (const replacement of newest) this.displaced.add(replacement);
    }
    return added.length > 0;
  }

  /** Forgets all tracked rows. */
  clear(): void {
    [this.displaced, this.merges, this.candidates] = [new ReplacementSet(), new ReplacementSet(), []];
    this.unrepairable.clear();
    this.lost = [];
  }

  /** Returns repairs by case-folded table name. The result is limited in size, so more may remain. */
  planRepairs(): ReadonlyMap<string, readonly RowRepair[]> {
    if (this.candidates.length + this.displaced.all.length === 0) return new Map();
    const { context, tables } = this;
    // Skip tables that have a capture gap or are parked.
    const gaps = new Set(context.listGaps().map(({ table }) => table));
    const repairable = tables.filter(({ name }) => !gaps.has(name) && context.getShape(name) !== undefined);
    return context.withCurrentSchema(() => {
      for (const { local } of repairable) while (!local.pending.indexNextBatch());
      this.successors.clear();
      this.confirmCandidates();
      return this.checkTables(repairable);
    });
  }

  /**
   * Plans repairs for the children of displaced rows, then for the children of each row that this causes to be merged.
   */
  private checkTables(tables: readonly ChildTable[]): Map<string, RowRepair[]> {
    const result = new CheckResult();
    this.merges = new ReplacementSet();
    let replacements: readonly Replacement[] = this.displaced.all;
    for (let seen = 0; replacements.length > 0; replacements = this.merges.all.slice(seen)) {
      seen = this.merges.all.length;
      for (const table of tables) {
        for (const reference of table.references) this.checkReference(table, reference, replacements, result);
      }
    }
    const repairs = [...result.repairs.values()];
    for (const { table, removed, survivor } of result.deletableMerges) {
      const { local } = tables.find(({ name }) => name === table)!;
      const key = local.writer.extractKey(removed);
      const change: Change = { op: OP_DELETE, seq: 0, stamp: 0n, values: key };
      repairs.push({ table, key, change, merged: { removed, survivor, local } });
    }
    return Map.groupBy(repairs, ({ table }) => table);
  }

  /** Examines the rows that reference the removed rows of `replacements` through one foreign key. */
  private checkReference(
    table: ChildTable,
    reference: Reference,
    replacements: readonly Replacement[],
    result: CheckResult,
  ): void {
    const { parent, parentColumns } = reference;
    const [name, areDisplaced] = [fold(parent.table.name), replacements === this.displaced.all];
    const inTable = replacements.filter((replacement) => replacement.table === name);
    const limit = MAX_CHECK_ROWS + this.unrepairable.size;
    const rows = findRowsByValues(this.db, {
      table: table.local.table,
      columns: reference.columns,
      values: inTable.map(({ removed }): Row => parentColumns.map((column) => removed[column]!)).filter((row) =>
        !row.includes(null)
      ),
      missing: areDisplaced ? { table: parent.table, columns: parentColumns } : undefined,
      isIndexed: reference.isIndexed,
      limit,
    }, this.node.installed.schema.encoding);
    if (!areDisplaced && rows.length >= limit) {
      for (const replacement of inTable) {
        result.incomplete.add(replacement);
      }
    }
    for (const { key, values } of rows) {
      const from = formatRowId(table, key);
      const merge = this.merges.find(name, parentColumns, values);
      if (merge !== undefined) {
        result.mergeReferences.push({
          from,
          to: formatRowId({ name, local: parent }, parent.writer.extractKey(merge.removed)),
        });
      }
      if (result.bytes < MAX_CHECK_BYTES) this.planRowRepair(table, key, from, result);
    }
  }

  /** Plans the redirection of one row. If its new values collide with the same record, plans a merge instead. */
  private planRowRepair(table: ChildTable, key: Row, name: string, result: CheckResult): void {
    const { local, local: { writer, pending } } = table;
    // Discard any earlier plan for this row, because more replacements may be known now.
    result.repairs.delete(name);
    const row = readRow(local, key);
    const values = row && !this.unrepairable.has(name) ? this.redirectReferences(table.references, row) : undefined;
    if (row === undefined || values === undefined || !result.reserve(name, pending.encodeUniqueValues(values))) return;
    const own = writer.canonicalizeKey(key);
    if (writer.canonicalizeKey(writer.extractKey(values)) !== own) {
      return this.planKeyChange(table, key, values, result);
    }
    const holder = writer.findConflictingKeys(values).find((other) => writer.canonicalizeKey(other) !== own);
    if (holder === undefined) {
      result.bytes += estimateBytes(values);
      result.repairs.set(name, { table: table.name, key, change: { op: OP_UPDATE, seq: 0, stamp: 0n, values } });
      return;
    }
    const other = readRow(local, holder);
    if (other === undefined) return;
    const verdict = this.compareRecords(values, other, table);
    if (verdict === "same") {
      // Choose by key order. If several nodes found the same pair and chose differently, both rows would be deleted.
      const [removed, survivor] = own < writer.canonicalizeKey(holder) ? [other, row] : [row, other];
      const replacement: Replacement = { table: table.name, removed, survivor };
      if (this.merges.add(replacement)) this.successors.clear();
      result.merges.set(formatRowId(table, writer.extractKey(removed)), replacement);
    } else if (verdict === "different") {
      this.unrepairable.add(name);
      this.onUnrepairable(local.table.name);
    }
  }

  /**
   * Plans the next step for a row whose key contains the reference, as in a join table. One check writes the row under
   * its new key, and a later one deletes the original, because the keys can belong to different shards.
   */
  private planKeyChange(table: ChildTable, oldKey: Row, values: Row, result: CheckResult): void {
    const { local, local: { writer, pending } } = table;
    const [name, newKey] = [formatRowId(table, oldKey), writer.extractKey(values)];
    if (pending.hasEntry(newKey) || !result.reserve(name, [formatRowId(table, newKey)])) return;
    const existing = writer.read(newKey);
    const collides = existing === undefined
      ? writer.findConflictingKeys(values).length > 0
      : local.table.columns.some((column, i) =>
        !isIdenticalValue(values[i]!, existing[i]!) && !WRITE_TIME_COLUMN.test(column)
      );
    if (collides) {
      this.unrepairable.add(name);
      return this.onUnrepairable(local.table.name);
    }
    const change: Change = existing === undefined
      ? { op: OP_UPDATE, seq: 0, stamp: 0n, values }
      : { op: OP_DELETE, seq: 0, stamp: 0n, values: oldKey };
    result.bytes += estimateBytes(values);
    result.repairs.set(name, { table: table.name, key: existing === undefined ? newKey : oldKey, change });
  }

  /** Returns the losing and winning rows of a conflict, or undefined if their keys may be data of their own. */
  private toReplacement({ table, loser, winner }: Conflict): Replacement | undefined {
    const name = fold(this.node.installed.names.resolveTable(table)?.name ?? table);
    const isParent = this.tables.some(({ references }) =>
      references.some(({ parent }) => fold(parent.table.name) === name)
    );
    const [removed, survivor] = isParent || this.hasSurrogateKey(name)
      ? [this.convertLoggedRow(loser), this.convertLoggedRow(winner)]
      : [];
    return removed === undefined || survivor === undefined ? undefined : { table: name, removed, survivor };
  }

  /** True if the key only numbers the rows. One such as `user_id` says whose row it is. */
  private hasSurrogateKey(name: string): boolean {
    const table = this.findLocalTable(name)?.table;
    return table?.assignedKey === true && fold(table.key[0]!) === "id" && !this.tableCache?.referringIds.has(name);
  }

  /** Classifies the candidates until nothing changes, because confirming parent rows can confirm their children. */
  private confirmCandidates(): void {
    for (let before = Infinity; this.candidates.length < before;) {
      before = this.candidates.length;
      this.candidates = this.candidates.filter((replacement) => {
        const { table, removed, survivor } = replacement;
        const local = this.findLocalTable(table);
        const verdict = local === undefined
          ? "different"
          : this.compareRecords(removed, survivor, this.getChildTable(local));
        if (verdict === "same" && this.displaced.add(replacement)) this.successors.clear();
        if (verdict === "same") this.confirmed.push(replacement.conflict);
        if (verdict === "different" && local !== undefined) {
          this.lost.push({ table, key: local.writer.extractKey(removed), cause: replacement.conflict });
        }
        return verdict === "undecided";
      });
    }
  }

  /** Returns the row with its foreign keys redirected to surviving rows, or undefined if none of them changes. */
  private redirectReferences(references: readonly Reference[], row: Row): SqlValue[] | undefined {
    const redirected = [...row];
    for (const { columns, parent, parentColumns } of references) {
      const successor = this.getSuccessor(parent, parentColumns, columns.map((column) => row[column]!));
      if (successor !== undefined) columns.forEach((column, i) => redirected[column] = successor[i]!);
    }
    return redirected.every((value, column) => isIdenticalValue(value, row[column]!)) ? undefined : redirected;
  }

  private getSuccessor(parent: LocalTable, columns: readonly number[], values: Row): Row | undefined {
    const name = `${parent.table.name}\n${columns.join()}\n${canonicalKey(values, [])}`;
    if (!this.successors.has(name)) this.successors.set(name, this.findSuccessor(parent, columns, values));
    return this.successors.get(name);
  }

  /** Follows the chain of replacements to a row that exists, and returns its values in `columns`. */
  private findSuccessor({ table, writer }: LocalTable, columns: readonly number[], values: Row): Row | undefined {
    if (values.includes(null)) return undefined;
    const name = fold(table.name);
    const visited = new Set<Replacement>();
    for (let currentValues = values;;) {
      const merge = this.merges.find(name, columns, currentValues);
      const next = merge ?? this.displaced.find(name, columns, currentValues);
      if (next === undefined || visited.has(next)) return undefined;
      visited.add(next);
      // The displaced row may have been written again.
      if (merge === undefined && writer.read(writer.extractKey(next.removed)) !== undefined) return undefined;
      const survivorRow = writer.read(writer.extractKey(next.survivor));
      currentValues = columns.map((column) => (survivorRow ?? next.survivor)[column]!);
      if (survivorRow !== undefined) return currentValues;
    }
  }

  /**
   * Decides whether two rows are the same record. All non-key values must match, because two people can choose the same
   * name. The values must also include text or a reference, because two orders can receive the same number.
   * Rows with the same UNIQUE name may have been written at different times.
   * @returns "undecided" if the rows differ only in references, whose parent rows may yet prove to be the same record.
   */
  private compareRecords(
    row: Row,
    other: Row,
    { local: { table, uniqueInputs }, references }: ChildTable,
  ): "same" | "undecided" | "different" {
    const referenceColumns = new Set(references.flatMap(({ columns }) => columns));
    const [first, second] = [
      this.redirectReferences(references, row) ?? row,
      this.redirectReferences(references, other) ?? other,
    ];
    const hasName = uniqueInputs.values().some((column) => NAME_COLUMN.test(table.columns[column] ?? ""));
    const valueColumns = table.columns.map((_, column) => column).filter((column) =>
      !table.keyIndexes.includes(column) && !(hasName && WRITE_TIME_COLUMN.test(table.columns[column]!))
    );
    const differing = valueColumns.filter((column) => !isIdenticalValue(first[column]!, second[column]!));
    const isDifferent = differing.some((column) =>
      !referenceColumns.has(column) || first[column] === null || second[column] === null
    );
    const isIdentifying = valueColumns.some((column) =>
      first[column] instanceof SqlText || (referenceColumns.has(column) && first[column] !== null)
    );
    return isDifferent || !isIdentifying ? "different" : differing.length > 0 ? "undecided" : "same";
  }

  /** The tables that have a repairable foreign key. */
  private get tables(): readonly ChildTable[] {
    const { mapping } = this.node;
    if (this.tableCache?.mapping === mapping) return this.tableCache.tables;
    const { captured, schema } = mapping.installed;
    const keys = readForeignKeys(this.db);
    const parents = new Set(keys.map(({ to }) => to));
    const links = Map.groupBy(listLinks(this.db, captured, schema.encoding), ({ child }) => fold(child.name));
    const tables = [...links].flatMap(([name, links]): ChildTable[] => {
      const local = this.findLocalTable(name);
      const references = links.flatMap((link) => this.resolveReference(link, parents.has(name)) ?? []);
      return local === undefined || references.length === 0 ? [] : [{ name, local, references }];
    });
    const referringIds = new Set(keys.filter(({ columns }) => columns.includes("id")).map(({ from }) => from));
    this.tableCache = { mapping, tables, referringIds };
    return tables;
  }

  private getChildTable(local: LocalTable): ChildTable {
    const name = fold(local.table.name);
    return this.tables.find((table) => table.name === name) ?? { name, local, references: [] };
  }

  /** Returns undefined for a part of the primary key of a table with children, which a different key would orphan. */
  private resolveReference(link: Link, hasChildren: boolean): Reference | undefined {
    const parent = this.findLocalTable(fold(link.parent.name));
    if (hasChildren && link.columns.some((column) => link.child.keyIndexes.includes(column))) return undefined;
    return parent && { ...link, parent };
  }

  private findLocalTable(name: string): LocalTable | undefined {
    return this.findWriteTarget(this.node.mapping.logs.get(name)?.shape)?.local;
  }

  private findWriteTarget(shape: Parameters<EngineComponents["mapping"]["resolve"]>[0] | undefined) {
    const target: ApplyTarget | undefined = shape && this.node.mapping.resolve(shape);
    return target?.kind === "write" ? target : undefined;
  }

  /** Converts a row from the conflict log to the table's current columns. */
  private convertLoggedRow(logged: TableChanges | undefined): Row | undefined {
    const target = this.findWriteTarget(logged);
    if (logged === undefined || target === undefined) return undefined;
    const { local: { writer }, mapping } = target;
    return writer.mergeRow(undefined, mapping.carried, logged.changes[0]!.values).map((value) => value ?? null);
  }
}

function serializeColumns(row: Row, columns: readonly number[]): string {
  return canonicalKey(columns.map((column) => row[column]!), []);
}

/** Reads a row. Returns undefined if it is missing or has a pending entry. */
function readRow({ pending, writer }: LocalTable, key: Row): Row | undefined {
  return pending.hasEntry(key) ? undefined : writer.read(key);
}

function formatRowId({ name, local }: Pick<ChildTable, "name" | "local">, key: Row): string {
  return `${name}\n${local.writer.canonicalizeKey(key)}`;
}
