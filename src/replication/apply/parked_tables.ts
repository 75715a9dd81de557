/**
 * Tables whose changes wait, because the schema here does not fit them yet, or a row of them can't be laid. They are kept in
 * order, and all later changes of the table wait behind them.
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

/** Parked pieces laid on in one transaction, at most */
const PIECES = 16;

const NOTHING: ReadonlyMap<string, SpokenRow> = new Map();

/**
 * Runs `body` in a transaction, which tells it whether the lock was held for long enough.
 * @returns false if the schema, or the file, is another: nothing was done
 */
export type InTransaction = (body: (work: ApplyTransaction, isLate: () => boolean) => void) => boolean;

/** Something is skipped or parked; called once for each table and reason until the schema changes. */
export type Notice = (table: string, reason: string, parked: boolean) => void;

/** What waits behind the changes that are laid. */
interface Behind {
  readonly own: LaterChanges | undefined;
  readonly unseen: UnseenChanges;
  /** looked at once a row does not fit */
  readonly later?: LaterChanges;
}

export class WaitingTables {
  private readonly parked: Parked;
  /** tables whose changes failed here, until they are tried again: folded name → reason */
  private readonly failing = new Map<string, string>();
  /** The code of each parked table's reason, by folded name. A table has no entry until its code is known. */
  private readonly codes = new Map<string, ProblemCode | undefined>();
  private readonly said = new Set<string>();
  /** what waits, by folded name of the table: this node's own changes, and all */
  private readonly own = new Map<string, LaterChanges>();
  private readonly later = new Map<string, LaterChanges>();
  private readonly unseen = new Map<string, UnseenChanges>();
  /** changes came to those that wait, which may mend what is in their way */
  hasGrown = false;

  /** @param time that the stream tells, ms since 1970 */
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

  /** The rows of which the changes speak that wait for a table; undefined while that is not known, and where some fit no schema of here. */
  spokenIn(table: string): ReadonlyMap<string, SpokenRow> | undefined {
    if (!this.parked.tables.has(fold(table))) return NOTHING;
    const later = this.laterOf(fold(table));
    return later.step() && later.isWhole ? later.spoken : undefined;
  }

  /** A table refuses a row. @returns whether that is new */
  fail({ table, reason }: TableProblem): boolean {
    if (this.failing.has(fold(table))) return false;
    this.failing.set(fold(table), reason);
    return true;
  }

  /** Tables that refused rows may take them now. */
  retry(): void {
    this.failing.clear();
    this.hasGrown = false;
  }

  /** @returns what takes back all that is said here from now on, for a transaction that is undone */
  undo(): () => void {
    return this.parked.undo();
  }

  /**
   * @param wasPending of this node's changes: their entries were there until now
   * @returns whether the changes wait
   */
  takes(changes: TableChanges, target: Target, origin: string, wasPending: () => boolean): boolean {
    const waiting = this.waiting(target);
    if (waiting === undefined) return false;
    this.say(waiting.table, waiting.reason, true);
    const fits = target.kind === "write";
    const skipped = this.unseen.get(fold(waiting.table))?.skipped.get(origin);
    // what its origin sent before fits now, too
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

  /** The table that changes must wait for: its schema does not fit, or older changes wait. */
  private waiting(target: Target): { table: string; reason: string } | undefined {
    if (target.kind === "skip") return undefined;
    if (target.kind === "park") return target;
    const { name } = target.local.table;
    const reason = this.failing.get(fold(name)) ?? this.parked.tables.get(fold(name))?.reason;
    return reason === undefined ? undefined : { table: name, reason };
  }

  /**
   * Lays on changes whose schema is there now, some pieces at a time.
   * @returns whether there may be more to do at once
   */
  applyReady(inTransaction: InTransaction): boolean {
    for (const name of this.parked.tables.keys()) {
      const pieces = this.parked.oldest(name, PIECES);
      if (pieces.length === 0) {
        this.parked.tables.delete(name);
        return true;
      }
      // an older Marmot did not know what they are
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
    // a row that does not fit may have been mended since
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
   * What this node has written is in its rows already, and stays there: its application would see it disappear, and the next
   * migration would miss it. Rows that displace each other by a UNIQUE value are laid in the order of the stream, though: in
   * between, one may be gone.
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
      // at once: while others write, one more change may come before each step, and would wait, too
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
      // the table may not have been here when they came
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

  /** None is left, and their numbers begin anew. */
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
