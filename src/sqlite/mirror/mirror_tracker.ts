/** Tracks the rows that the application has written to a virtual table, and that its mirror does not have yet. */
import type { Database } from "../../core/database_interface.ts";
import type { SqlValue } from "../../wire/change.ts";
import { createIndexReader, type IndexReader, type IndexState, isSameState } from "./index_state.ts";
import { MIN_ROWID, MirrorTable } from "./mirror_table.ts";
import type { VirtualTable } from "./virtual_tables.ts";

/** Beyond this many rows from other nodes, all rows are compared. */
const MAX_APPLIED_ROWS = 10_000;

/**
 * Every row that differs is in `found`, has a rowid of at least `compareFrom`, or was written after `state`. The sweep
 * finds the exceptions, which are rows without tokens. Call all methods inside a transaction.
 */
export class MirrorTracker {
  readonly rows: MirrorTable;
  /** Rows that differed. Remove them only after their copies have been committed. */
  found: bigint[] = [];
  /** True from a write of this connection until `skipOwnWrites`. */
  hasOwnWrites = false;
  /** The rows that this connection has written after `state`. The index may hide that the application has undone one. */
  private applied: bigint[] = [];
  /** The rows that `requestCapture` has reported since the application last wrote. */
  private readonly requested = new Set<bigint>();
  private readonly index: IndexReader;
  private state: IndexState | undefined;
  /** SQLite's `data_version` when `state` was read. */
  private version: number | undefined;
  private compareFrom: bigint | undefined;
  private sweepFrom: bigint | undefined;
  private sweptVersion: number | undefined;

  constructor(db: Database, table: VirtualTable) {
    this.rows = new MirrorTable(db, table);
    this.rows.createTriggers();
    this.index = createIndexReader(db, table);
  }

  /** True until all rows that were written before the last `inspect` are in the mirror. */
  get hasWork(): boolean {
    return this.found.length > 0 || this.compareFrom !== undefined;
  }

  get needsSweep(): boolean {
    return this.sweepFrom !== undefined || this.sweptVersion !== this.version;
  }

  /** Looks for the application's writes since the previous call. There must be no work left. */
  inspect(version: number): void {
    if (version === this.version) return this.skipOwnWrites(version);
    const state = this.index.read();
    const changed = this.listChanged(state);
    if (changed === "all") [this.compareFrom, this.sweepFrom, this.sweptVersion] = [MIN_ROWID, undefined, version];
    else this.found = changed;
    [this.state, this.version, this.applied] = [state, version, []];
    this.requested.clear();
  }

  /** Saves comparing the rows that came from other nodes, unless the application has committed too. */
  skipOwnWrites(version: number): void {
    if (this.applied.length > 0 && version === this.version) [this.state, this.applied] = [this.index.read(), []];
    this.hasOwnWrites = false;
  }

  recordOwnWrites(keys: readonly (readonly SqlValue[])[]): void {
    this.hasOwnWrites = true;
    if (this.applied.length < MAX_APPLIED_ROWS) this.applied.push(...keys.map(([rowid]) => rowid as bigint));
  }

  /**
   * Returns true if some of the rows differ and are about to be captured. A row is requested only once, because the
   * difference may come from the caller's own transaction.
   */
  requestCapture(rowids: readonly bigint[]): boolean {
    const differences = this.rows.compareRows(rowids);
    for (const { rowid } of differences) {
      if (!this.requested.has(rowid)) this.found.push(rowid);
      this.requested.add(rowid);
    }
    return differences.length > 0 && this.found.length > 0;
  }

  /** Continues a comparison of all rows. */
  compareNextRange(): void {
    if (this.compareFrom !== undefined) this.compareFrom = this.compareRange(this.compareFrom);
  }

  sweepNextRange(): void {
    if (this.sweepFrom === undefined) [this.sweepFrom, this.sweptVersion] = [MIN_ROWID, this.version];
    this.sweepFrom = this.compareRange(this.sweepFrom);
  }

  /** Returns the rows that differ now. It changes no state, so the caller's transaction may be rolled back. */
  listUncaptured(): bigint[] {
    const changed = this.hasWork ? "all" : this.listChanged(this.index.read());
    return changed === "all" ? this.rows.compareAll() : changed;
  }

  private compareRange(from: bigint): bigint | undefined {
    const { rowids, next } = this.rows.compareFrom(from);
    this.found.push(...rowids);
    return next;
  }

  private listChanged(now: IndexState): bigint[] | "all" {
    const { index, state, rows, applied } = this;
    if (state === undefined || applied.length >= MAX_APPLIED_ROWS) return "all";
    if (applied.length === 0 && isSameState(state, now)) return [];
    try {
      const written = index.listWritten(state, now);
      if (written === "all") return "all";
      const differences = rows.compareRows([...written, ...applied, ...rows.listAppended()]);
      const growth = differences.reduce((sum, { surplus }) => sum + surplus, 0n);
      const isComplete = index.countRows === undefined || applied.length > 0 ||
        index.countRows(state) + growth === index.countRows(now);
      return isComplete ? differences.map(({ rowid }) => rowid) : "all";
    } catch (error) {
      // The rows of a table can be compared even if its index is damaged or has an unknown layout.
      if (!(error instanceof RangeError)) throw error;
      return "all";
    }
  }
}
