/**
 * Holds what one SQLite file would contain after the same commits. Rows are identified by a token, because their IDs
 * depend on the node. A *round* is the time since all nodes were last found to be right.
 *
 * The nodes may differ from that file only within the limits of docs/reference/edge-cases.md.
 *
 * These writes may lose although nobody contested them, if the conflict log has the row:
 * - a write without triggers beside a rebuild, a repeated backfill or a resync, and other nodes' edits of the columns
 *   that a migration has filled in that row;
 * - an edit of a value that a repeated migration writes too;
 * - a delete of a text key in a rebuilt table;
 * - an edit of a row to which another node has moved a UNIQUE value before it applied an image.
 *
 * A migration's image and a resync copy rows instead of applying each change. A child that was inserted while another
 * node deleted its parent may therefore stay an orphan after an image. After a resync, it may stay only if its action
 * is CASCADE. After either, a sum may be wrong if a node has reported it as uncertain.
 *
 * A restored node may leave writes in the copy that its status names, if it cannot tell whether it has published them.
 * Its new reference to a renumbered row may have the right parent only in that copy.
 *
 * The generators avoid two further cases. Beside repeated migrations, writes without triggers and a restored server,
 * they treat an update of a UNIQUE column as a write of its whole row. And because a repeated migration could double the
 * row, no migration inserts a row under an ID that a rebuild has freed, or drops a column of a row that an earlier,
 * repeatable migration has inserted.
 */
import type { Release } from "./releases.ts";
import { CONTESTED_SLUGS, COUNTER, MISSING_PARENT, PARENT } from "./schema.ts";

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
  /** True if a write of this round had no trigger. */
  isUncaptured?: boolean;
}

export class ExpectedRow {
  readonly cells = new Map<string, Cell>();
  deletion: { readonly writer: string; readonly isUncaptured: boolean } | undefined;
  /** True if its parent was deleted concurrently. An image or a snapshot hides that delete. */
  isLateChild = false;
  /** True if neither an entry nor a generated ID shows that it is new. */
  isUntraceable = false;
  /** The nodes that have edited a column that their triggers lack. That looks like an edit of all such columns. */
  readonly unloggedWriters = new Set<string>();
  /** Its values on a disk that was restored in this round. They may equal later ones by chance. */
  restored: Values | undefined;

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
    if (cell.writer !== undefined && column in seen && this.restored?.[column] === seen[column]) return false;
    return cell.allowed.includes(seen[column]!) && (cell.writer === undefined || !cell.former.includes(seen[column]!));
  }

  /** Returns true if a copy has the expected value, or without `column`, the row's insert or delete. */
  isKeptIn(copy: Contents, column?: string): boolean {
    const values = copy.get(this.table)?.find(({ token }) => token === this.token);
    if (values === undefined) return this.deletion !== undefined;
    if (column === undefined) return this.deletion === undefined && this.inserter !== undefined;
    const { allowed, writer = column === PARENT ? this.inserter : undefined } = this.cells.get(column)!;
    return writer !== undefined && allowed.includes(values[column]!);
  }

  set(column: string, value: Value, writer: string, isUncaptured = false): void {
    const { allowed, former, isUncaptured: wasUncaptured = false } = this.cells.get(column)!;
    isUncaptured ||= wasUncaptured;
    this.cells.set(column, { allowed: [value], former: [...former, ...allowed], writer, isUncaptured });
  }
}

export class Expected {
  /** By token. It includes the rows that were deleted in this round. */
  readonly rows = new Map<string, ExpectedRow>();
  /** The nodes that have rebuilt each table in this round. */
  private readonly rebuilders = new Map<string, Set<string>>();
  /** The columns that several nodes have added and filled in this round, and those nodes. */
  readonly filledTwice = new Map<string, Release["runners"]>();
  /** The tokens of the rows that a conflicting write has changed in this round. */
  private readonly contested = new Set<string>();
  /** The nodes whose unpublished writes an operator has discarded in this round. */
  readonly discarded = new Set<string>();
  /** The releases of this round after its first. A node that has run one may receive an earlier one's image. */
  laterReleases: readonly Release[] = [];
  /** Whether a node has applied an image or a snapshot in this round. */
  hasImage = false;
  hasResync = false;
  /** True if a node has reported that it cannot count exactly. */
  hasUncertainSum = false;

  add(row: ExpectedRow): void {
    this.rows.set(row.token, row);
  }

  list(table: string): ExpectedRow[] {
    return [...this.rows.values()].filter((row) => row.table === table);
  }

  /** Gives up the exact expectation for a row until the round ends. */
  contest(table: string, values: Values): void {
    const token = String(values.token);
    if (!this.rows.has(token)) this.add(new ExpectedRow(table, token, values, "a conflicting write"));
    this.contested.add(token);
  }

  /** A conflicting write also reaches the row whose UNIQUE value it takes, and the children of the rows that it removes. */
  isContested({ token, cells }: ExpectedRow): boolean {
    if (this.contested.size === 0) return false;
    const listValues = (column: string) => [...cells.get(column)?.allowed ?? [], ...cells.get(column)?.former ?? []];
    const parents = listValues(PARENT).flatMap((parent) => this.rows.get(String(parent)) ?? []);
    return this.contested.has(token) || listValues("slug").some((slug) => CONTESTED_SLUGS.includes(String(slug))) ||
      parents.some((parent) => this.isContested(parent));
  }

  recordRebuild(table: string, node: string): void {
    this.rebuilders.set(table, (this.rebuilders.get(table) ?? new Set<string>()).add(node));
  }

  /** The run of a migration that counts may have preceded the inserts of the other nodes. */
  allowUnfilled(columns: readonly string[], runner: string): void {
    for (const { cells, inserter = runner } of this.rows.values()) {
      for (const cell of inserter === runner ? [] : columns.flatMap((column) => cells.get(column) ?? [])) {
        if (cell.writer === undefined) cell.allowed.push(...cell.former);
      }
    }
  }

  beginRound(contents: Contents): void {
    this.rows.clear();
    this.rebuilders.clear();
    this.filledTwice.clear();
    this.discarded.clear();
    this.contested.clear();
    this.hasImage = this.hasResync = this.hasUncertainSum = false;
    for (const [table, rows] of contents) {
      for (const values of rows) this.add(new ExpectedRow(table, String(values.token), values));
    }
  }

  /**
   * @param isLogged tests whether the conflict log has a row
   * @param listCopies returns the reported copies to which a row's changes may have been set aside
   */
  listDifferences(
    contents: Contents,
    isLogged: (row: ExpectedRow) => boolean,
    listCopies: (row: ExpectedRow, column?: string) => Contents[],
  ): string[] {
    const found = Map.groupBy([...contents.values()].flat(), ({ token }) => String(token));
    const compare = (row: ExpectedRow) =>
      this.compareRow(row, found.get(row.token) ?? []).flatMap(([difference, isExcused, column]) => {
        const isInCopy = listCopies(row, column).some((copy) => row.isKeptIn(copy, column));
        if ((found.get(row.token)?.length ?? 0) < 2 && isInCopy) return [];
        // A reported limit may accept a lost row, and the ledger does not know the rows that no trigger has captured.
        if (!found.has(row.token) && !isLogged(row)) return `not logged: ${difference}`;
        if (!isExcused && !this.mayBeDiscarded(row, column)) return difference;
        return isLogged(row) ? [] : `not logged: ${difference}`;
      });
    return [
      ...found.keys().filter((token) => !this.rows.has(token)).map((token) => `old row returned: ${token}`),
      ...this.rows.values().flatMap(compare),
    ];
  }

  /** The column is undefined for the row's insert or delete. A sum has several writers. */
  private mayBeDiscarded({ cells, inserter, deletion }: ExpectedRow, column?: string): boolean {
    if (column === COUNTER) return this.discarded.size > 0;
    const writer = column === undefined ? deletion?.writer ?? inserter : cells.get(column)!.writer;
    return writer !== undefined && this.discarded.has(writer);
  }

  /** Returns the node that has given a row the UNIQUE value that another row has had in this round. */
  private findMover(row: ExpectedRow): string | undefined {
    const { allowed: [slug = null] = [], writer } = row.cells.get("slug") ?? {};
    const hasHadValue = (other: ExpectedRow) => other !== row && other.cells.get("slug")?.former.includes(slug);
    return slug !== null && this.list(row.table).some(hasHadValue) ? writer : undefined;
  }

  /** Only the documented losses are excused, and they must be logged. */
  private compareRow(
    row: ExpectedRow,
    [values, duplicate]: readonly Values[],
  ): [string, isExcused?: boolean, column?: string][] {
    const { table, token, deletion, inserter } = row;
    const name = `${table} ${token}${inserter === undefined ? "" : ` (inserted by ${inserter})`}`;
    // A snapshot does not show what the cluster has changed either.
    const mayLoseUncaptured = (this.rebuilders.get(table)?.size ?? 0) > 1 || this.hasResync;
    const isRebuiltBesideImage = this.hasImage && this.rebuilders.has(table);
    // A parent that a snapshot lacks may have lost a UNIQUE conflict, which causes only SET NULL.
    const mayBeOrphan = row.isLateChild && (this.hasImage || (this.hasResync && deletion !== undefined));
    if (duplicate !== undefined) return [[`row doubled: ${name}`]];
    if (this.isContested(row)) return [];
    if (deletion !== undefined) {
      if (values === undefined || mayBeOrphan) return [];
      // Without generated IDs, a row that the image lacks can look like an insert without triggers.
      const mayReturn = deletion.isUncaptured && mayLoseUncaptured || table === "session" && isRebuiltBesideImage;
      return [[`delete lost: ${name}, deleted by ${deletion.writer}`, mayReturn]];
    }
    if (values === undefined) return [[`row lost: ${name}`, row.isUntraceable && this.hasResync]];
    return [...row.cells].flatMap(([column, { allowed, former, writer, isUncaptured = false }]) => {
      const value = values[column]!;
      if (allowed.includes(value) || allowed.includes(MISSING_PARENT) || (mayBeOrphan && column === PARENT)) return [];
      if (column === COUNTER && this.hasUncertainSum && (this.hasImage || this.hasResync)) return [];
      const [kind, source] = writer === undefined ? ["value changed", ""] : ["update lost", ` from ${writer}`];
      const difference = `${kind}: ${name} has ${column} = ${value}, not ${allowed.map(String).join(" or ")}${source}`;
      // A row that has arrived after its writer's run of a migration may be filled by the other node's, concurrently.
      const isLateRow = writer !== undefined && (inserter ?? writer) !== writer && former.includes(null);
      // So may a new row of a node that has not run the migration, if the run that counts has missed that row.
      const isMissedRow = writer !== undefined && inserter === writer && former.includes(null) &&
        this.filledTwice.get(column)?.values().every(({ name }) => name !== writer) === true;
      // A step's name is that of the column that it adds, or the value that it writes.
      const isRepeatedLater = writer !== undefined &&
        this.laterReleases.some(({ name, runners }) =>
          runners.size > 1 && [column, value].some((step) => String(step).slice(0, -1) === name)
        );
      const isAhead = isRebuiltBesideImage && this.laterReleases.length > 0;
      const isBesideEdit = writer !== undefined && row.unloggedWriters.values().some((other) => other !== writer);
      const isBesideMove = this.hasImage && writer !== undefined && (this.findMover(row) ?? writer) !== writer;
      const mayLose = (isUncaptured && (mayLoseUncaptured || isAhead)) || isRepeatedLater || isBesideMove ||
        (this.filledTwice.has(column) && (isUncaptured || isLateRow || isMissedRow || isBesideEdit));
      return [[difference, mayLose && [...former, MISSING_PARENT].includes(value), column]];
    });
  }
}
