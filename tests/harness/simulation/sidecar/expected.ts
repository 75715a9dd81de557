/**
 * Holds what one SQLite file would contain after the same commits. Rows are identified by a token, because their IDs
 * depend on the node. A *round* is the time since all nodes were last found to be right.
 */

export type Value = string | number | null;
/** A row as the application reads it. A foreign key is replaced by its parent's token. */
export type Values = Readonly<Record<string, Value>>;
export type Contents = ReadonlyMap<string, readonly Values[]>;

export interface Cell {
  /** Has several values if the result depends on the order of a migration and a concurrent insert. */
  allowed: Value[];
  /** The node that has last written it in this round. */
  writer?: string;
  /** The values that it has had in this round. */
  former: Value[];
  /** True if the last write had no trigger. */
  isUncaptured?: boolean;
}

export class ExpectedRow {
  readonly cells = new Map<string, Cell>();
  deletion: { readonly writer: string; readonly isUncaptured: boolean } | undefined;

  /** @param inserter the node that has inserted it in this round */
  constructor(readonly table: string, readonly token: string, values: Values, readonly inserter?: string) {
    for (const [column, value] of Object.entries(values)) this.cells.set(column, { allowed: [value], former: [] });
  }

  /** A node may overwrite another's value once it has seen it. A value that the cell has had before proves nothing. */
  isWritable(column: string, node: string, seen: Values): boolean {
    const cell = this.cells.get(column);
    if (cell === undefined || this.deletion !== undefined) return false;
    if (cell.writer === node) return true;
    // A column that the node lacks has no value there.
    if (cell.writer === undefined && !(column in seen)) return true;
    return cell.allowed.includes(seen[column]!) && (cell.writer === undefined || !cell.former.includes(seen[column]!));
  }

  set(column: string, value: Value, writer: string, isUncaptured = false): void {
    const { allowed, former } = this.cells.get(column)!;
    this.cells.set(column, { allowed: [value], former: [...former, ...allowed], writer, isUncaptured });
  }
}

export class Expected {
  /** By token. It includes the rows that were deleted in this round. */
  readonly rows = new Map<string, ExpectedRow>();
  /** The nodes that have rebuilt each table in this round. */
  private readonly rebuilders = new Map<string, Set<string>>();

  add(row: ExpectedRow): void {
    this.rows.set(row.token, row);
  }

  list(table: string): ExpectedRow[] {
    return [...this.rows.values()].filter((row) => row.table === table);
  }

  recordRebuild(table: string, node: string): void {
    this.rebuilders.set(table, (this.rebuilders.get(table) ?? new Set<string>()).add(node));
  }

  beginRound(contents: Contents): void {
    this.rows.clear();
    this.rebuilders.clear();
    for (const [table, rows] of contents) {
      for (const values of rows) this.add(new ExpectedRow(table, String(values.token), values));
    }
  }

  listDifferences(contents: Contents): string[] {
    const found = Map.groupBy([...contents.values()].flat(), ({ token }) => String(token));
    return [
      ...found.keys().filter((token) => !this.rows.has(token)).map((token) => `old row returned: ${token}`),
      ...this.rows.values().flatMap((row) => this.compareRow(row, found.get(row.token) ?? [])),
    ];
  }

  private compareRow(row: ExpectedRow, [values, duplicate]: readonly Values[]): string[] {
    const { table, token, deletion, inserter } = row;
    const name = `${table} ${token}${inserter === undefined ? "" : ` (inserted by ${inserter})`}`;
    // The documented exception: updates and deletes without triggers, in a table that two nodes have rebuilt.
    const mayLoseUncaptured = (this.rebuilders.get(table)?.size ?? 0) > 1;
    if (duplicate !== undefined) return [`row doubled: ${name}`];
    if (deletion !== undefined) {
      const isRight = values === undefined || (deletion.isUncaptured && mayLoseUncaptured);
      return isRight ? [] : [`delete lost: ${name}, deleted by ${deletion.writer}`];
    }
    if (values === undefined) return [`row lost: ${name}`];
    return [...row.cells].flatMap(([column, { allowed, former, writer, isUncaptured }]) => {
      const value = values[column]!;
      if (allowed.includes(value) || (isUncaptured && mayLoseUncaptured && former.includes(value))) return [];
      const [kind, source] = writer === undefined ? ["value changed", ""] : ["update lost", ` from ${writer}`];
      return [`${kind}: ${name} has ${column} = ${value}, not ${allowed.map(String).join(" or ")}${source}`];
    });
  }
}
