/**
 * Parks a table's changes and applies them later. A table is parked when a change does not match the local schema or
 * the table rejects a row. All later changes to the table are parked too, which preserves their order.
 */
import type { Database } from "../../core/database_interface.ts";
import type { ProblemCode } from "../../core/problems.ts";
import { CONFLICT_SHAPE } from "../../sqlite/metadata/conflicts.ts";
import { Parked, type ParkedPiece, type ParkedTable } from "../../sqlite/metadata/parked_changes.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { TableChanges } from "../../wire/change.ts";
import { LaterChanges, placeOf, type SpokenRow } from "./parked_lookahead.ts";
import { both, TableProblem } from "./row_applier.ts";
import type { TableMapping, Target } from "./table_mapping.ts";
import type { ApplyTransaction } from "./transaction.ts";
import { UnseenChanges } from "./parked_conflicts.ts";

/** The maximum number of parked batches applied in one transaction. */
const PIECES = 16;

const NOTHING: ReadonlyMap<string, SpokenRow> = new Map();

/**
 * Runs `body` in a write transaction. `isOutOfTime` returns true once the lock has been held for long enough.
 * @returns false, with nothing changed, if the schema has changed or the database file was replaced
 */
export type InTransaction = (body: (work: ApplyTransaction, isLate: () => boolean) => void) => boolean;

/** Reports that changes were skipped or parked. It is called once per table and reason until the schema changes. */
export type Notice = (table: string, reason: string, parked: boolean) => void;

/** The indexes over a table's parked changes that are consulted while a batch is applied. */
interface Behind {
  /** This node's own parked changes. Undefined for a table with UNIQUE constraints. */
  readonly own: LaterChanges | undefined;
  readonly unseen: UnseenChanges;
  /** All parked changes. This index is used only after the table has rejected a row. */
  readonly later?: LaterChanges;
}

export class WaitingTables {
  private readonly parked: Parked;
  /** The reason for each table that has rejected a row since the last retry, by folded name. */
  private readonly failing = new Map<string, string>();
  /** The code of each parked table's reason, by folded name. A table has no entry until its code is known. */
  private readonly codes = new Map<string, ProblemCode | undefined>();
  private readonly said = new Set<string>();
  /** This index and the next two are keyed by folded table name. See `ParkedIndexes`. */
  private readonly own = new Map<string, LaterChanges>();
  private readonly later = new Map<string, LaterChanges>();
  private readonly unseen = new Map<string, UnseenChanges>();
  /** True if changes were parked since the last retry. They may correct a row that blocks their table. */
  hasGrown = false;

  /**
   * Loads the parked tables from the database.
   * @param getStreamTime returns the time of the newest applied message, in milliseconds since the Unix epoch
   */
  constructor(
    db: Database,
    private mapping: TableMapping,
    private readonly nodeId: string,
    private readonly time: () => number,
    private readonly notice: Notice,
  ) {
    this.parked = new Parked(db);
  }

  useSchema(mapping: TableMapping): void {
    this.mapping = mapping;
    this.parked.load();
    this.own.clear();
    this.later.clear();
    this.unseen.clear();
    this.failing.clear();
    this.codes.clear();
    this.said.clear();
  }

  get all(): ParkedTable[] {
    return [...this.parked.tables.values()];
  }

  /**
   * Returns the code for the reason that a table is parked. Only the reason's text is stored, so after a restart or a schema
   * change the code is derived from the table's oldest parked changes. Must be called outside a transaction.
   */
  codeOf(table: string): ProblemCode | undefined {
    const name = fold(table);
    if (!this.codes.has(name)) {
      const [oldest] = this.parked.oldest(name, 1);
      const target = oldest && this.mapping.of(oldest.tables[0]!, oldest.outlived);
      this.codes.set(name, target?.kind === "park" ? target.code : undefined);
    }
    return this.codes.get(name);
  }

  get isEmpty(): boolean {
    return this.parked.tables.size === 0 && this.failing.size === 0;
  }

  has(table: string): boolean {
    return this.parked.tables.has(fold(table)) || this.failing.has(fold(table));
  }

  /**
   * Returns the rows that a table's parked changes affect. Returns undefined while the index is still being built, or
   * if some of the changes do not match the local schema.
   */
  spokenIn(table: string): ReadonlyMap<string, SpokenRow> | undefined {
    if (!this.parked.tables.has(fold(table))) return NOTHING;
    const later = this.laterOf(fold(table));
    return later.step() && later.isWhole ? later.spoken : undefined;
  }

  /** Marks a table as having rejected a row, so that its changes are parked. Returns false if it was already marked. */
  fail({ table, reason }: TableProblem): boolean {
    if (this.failing.has(fold(table))) return false;
    this.failing.set(fold(table), reason);
    return true;
  }

  /** Allows tables that rejected a row to be tried again. */
  retry(): void {
    this.failing.clear();
    this.hasGrown = false;
  }

  /** Returns a function that restores the current list of parked tables after a rollback. */
  undo(): () => void {
    return this.parked.undo();
  }

  /**
   * Parks changes if they cannot be applied now or their table is already parked.
   * @param wasPending returns true for local changes whose entries were pending until this message
   * @returns true if the changes were parked
   */
  takes(changes: TableChanges, target: Target, origin: string, wasPending: () => boolean): boolean {
    const waiting = this.waiting(target);
    if (waiting === undefined) return false;
    this.say(waiting.table, waiting.reason, true);
    const fits = target.kind === "write";
    const skipped = this.unseen.get(fold(waiting.table))?.skipped.get(origin);
    // The origin now uses a known schema, so its skipped batches may have become applicable. Rebuild the index.
    if (fits && skipped !== undefined && skipped > this.parked.lastFitting(waiting.table, origin)) {
      this.unseen.delete(fold(waiting.table));
    }
    if (!this.parked.tables.has(fold(waiting.table))) {
      this.codes.set(fold(waiting.table), target.kind === "park" ? target.code : undefined);
    }
    this.parked.add(waiting.table, waiting.reason, changes, origin, { fits, wasPending: wasPending() });
    this.hasGrown = true;
    return true;
  }

  skip(table: string, reason: string): void {
    this.say(table, reason, false);
  }

  /** Returns the table name and reason to park changes under, or undefined if they need not be parked. */
  private waiting(target: Target): { table: string; reason: string } | undefined {
    if (target.kind === "skip") return undefined;
    if (target.kind === "park") return target;
    const { name } = target.local.table;
    const reason = this.failing.get(fold(name)) ?? this.parked.tables.get(fold(name))?.reason;
    return reason === undefined ? undefined : { table: name, reason };
  }

  /**
   * Applies a few parked batches of the first table that can make progress.
   * @returns true if the caller should call again because more changes may be ready
   */
  applyReady(inTransaction: InTransaction): boolean {
    for (const name of this.parked.tables.keys()) {
      const pieces = this.parked.oldest(name, PIECES);
      if (pieces.length === 0) {
        this.parked.tables.delete(name);
        return true;
      }
      // An older version parked conflict records as changes to an unknown table.
      if (name === fold(CONFLICT_SHAPE.table)) {
        return inTransaction(({ notes }) => {
          for (const changes of pieces.flatMap(({ tables }) => tables)) notes.take(changes);
          this.parked.removeFirst(name, pieces);
        });
      }
      const ready: ParkedPiece[] = [];
      for (const piece of pieces) {
        const target = this.mapping.of(piece.tables[0]!, piece.outlived);
        if (target.kind === "park") this.setReason(name, target.reason, target.code);
        if (target.kind === "park" || this.failing.has(name)) break;
        ready.push(piece);
      }
      if (ready.length > 0 && this.applyPieces(name, ready, inTransaction)) return true;
    }
    return false;
  }

  private applyPieces(name: string, pieces: readonly ParkedPiece[], inTransaction: InTransaction): boolean {
    const own = this.ownOf(name, pieces[0]!);
    const unseen = this.unseen.get(name) ?? new UnseenChanges(this.parked, name, this.mapping);
    this.unseen.set(name, unseen);
    if (own?.step() === false || !unseen.step()) return true;
    try {
      return this.tryPieces(name, pieces, inTransaction, { own, unseen });
    } catch (error) {
      if (!(error instanceof TableProblem)) throw error;
    }
    // A later change may have corrected the rejected row, so retry with later changes taking precedence.
    const later = this.laterOf(name);
    if (!later.step()) return true;
    try {
      return this.tryPieces(name, pieces, inTransaction, { own, unseen, later });
    } catch (error) {
      if (!(error instanceof TableProblem)) throw error;
      this.failing.set(name, error.reason);
      this.setReason(name, error.reason, undefined);
      this.say(error.table, error.reason, true);
      return true;
    }
  }

  /**
   * Returns the index of this node's own parked changes. They are already in the table and must stay there, or the
   * application would see its writes disappear and the next migration would miss them. Returns undefined for a table
   * with UNIQUE constraints, whose changes must follow stream order because an intermediate change may displace a row.
   */
  private ownOf(name: string, { tables, outlived }: ParkedPiece): LaterChanges | undefined {
    const target = this.mapping.of(tables[0]!, outlived);
    if (target.kind !== "write" || target.local.table.uniques.length > 0) return undefined;
    const own = this.own.get(name) ?? new LaterChanges(this.parked, name, this.mapping, this.nodeId);
    this.own.set(name, own);
    return own;
  }

  private laterOf(name: string): LaterChanges {
    const later = this.later.get(name) ?? new LaterChanges(this.parked, name, this.mapping);
    this.later.set(name, later);
    return later;
  }

  private tryPieces(
    name: string,
    pieces: readonly ParkedPiece[],
    inTransaction: InTransaction,
    behind: Behind,
  ): boolean {
    const undo = this.undo();
    try {
      const isDone = inTransaction((work, isLate) => {
        const laid: ParkedPiece[] = [];
        for (const piece of pieces) {
          if (laid.length > 0 && isLate()) break;
          this.applyPiece(piece, work, behind);
          laid.push(piece);
        }
        work.noteLost();
        this.parked.removeFirst(name, laid);
      });
      // Unpark the table immediately. Otherwise, under steady remote writes, a new change could be parked before every
      // step and the table would never leave this state.
      if (this.parked.tables.get(name)?.changes === 0) this.forgetPieces(name);
      return isDone;
    } catch (error) {
      undo();
      throw error;
    }
  }

  private applyPiece(piece: ParkedPiece, work: ApplyTransaction, { own, unseen, later }: Behind): void {
    const { origin } = piece;
    const source = origin === this.nodeId ? undefined : { origin, time: this.time() };
    for (const { changes, ...shape } of piece.tables) {
      // The table may not have existed when these changes arrived, so their IDs may not have been recorded.
      this.mapping.installed.ids?.saw({ ...shape, changes });
      const target = this.mapping.of(shape, piece.outlived);
      if (target.kind !== "write") continue;
      const lost = unseen.lostOf(piece, changes);
      let laid = 0;
      for (const some of later === undefined ? [changes] : changes.map((change) => [change])) {
        const rest = placeOf(piece, laid += some.length, changes.length);
        work.applyParkedChanges(
          some,
          target.local,
          target.mapping,
          { source, lost },
          both(own?.from(rest), later?.from(rest)),
        );
      }
    }
  }

  private setReason(name: string, reason: string, code: ProblemCode | undefined): void {
    this.parked.tables.get(name)!.reason = reason;
    this.codes.set(name, code);
  }

  /** Removes a table that has no parked changes left. Its indexes are discarded because batch IDs may be reused. */
  private forgetPieces(name: string): void {
    this.parked.tables.delete(name);
    this.own.delete(name);
    this.later.delete(name);
    this.unseen.delete(name);
  }

  private say(table: string, reason: string, parked: boolean): void {
    const key = `${table}\n${reason}`;
    if (this.said.has(key)) return;
    this.said.add(key);
    this.notice(table, reason, parked);
  }
}
