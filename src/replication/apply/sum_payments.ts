/** Pays the debts of `--sum` columns with ordinary updates, and closes the settled accounts. See sums.ts. */
import type { Database } from "../../core/database_interface.ts";
import type { Random } from "../../core/runtime_interface.ts";
import { EntryWriter } from "../../sqlite/changelog/entry_writer.ts";
import { markPayments, subtractCounts, toCount } from "../../sqlite/changelog/sum_entries.ts";
import { OP_BEFORE_IMAGE, OP_MERGED_UPDATE } from "../../sqlite/changelog/update_classifier.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { RestoreBarrierStore } from "../../sqlite/metadata/restore_barriers.ts";
import { type Account, FIRST_CELL } from "../../sqlite/changelog/sum_debts.ts";
import { deriveStreamValue, sumEntries, type Sums } from "./sums.ts";
import type { LocalTable, TableMapping } from "./table_mapping.ts";
import type { ApplyTransaction } from "./transaction.ts";

/** Without a random pause, the payments of several nodes overwrite each other, and the debts grow exponentially. */
const MIN_PAUSE_MS = 500;
const MAX_PAUSE_MS = 2_000;
const POLL_INTERVAL_MS = 100;
const ACCOUNTS_PER_STEP = 200;

export interface PaymentContext {
  readonly db: Database;
  readonly sums: Sums;
  readonly mapping: TableMapping;
  readonly random: Random;
  /** Returns true if a table must not be written now. */
  readonly isHeld: (table: string) => boolean;
  /** Called if the total of a `--sum` column does not fit in 64 bits. */
  readonly onOverflow: (table: string) => void;
}

/** Belongs to one installed schema. Create it outside a transaction, because it resolves tables. */
export class SumPayments {
  /** The tables that have `--sum` columns, or debts from an earlier policy. Undefined if they cannot be written. */
  private readonly tables = new Map<string, LocalTable | undefined>();
  private position = FIRST_CELL;
  private nextStepAt = 0;
  private pauseMs: number | undefined;

  constructor(private readonly context: PaymentContext) {
    const { sums, mapping } = context;
    const summed = [...mapping.logs].filter(([, log]) => log.sumColumns.length > 0).map(([name]) => name);
    for (const name of new Set([...summed, ...sums.accounts.list().map(({ cell }) => cell[1])])) {
      const target = mapping.installed.captured.has(name) ? mapping.resolve(mapping.logs.get(name)!.shape) : undefined;
      this.tables.set(name, target?.kind === "write" ? target.local : undefined);
    }
  }

  /**
   * Settles the next accounts that are due.
   * @returns the time until the next call is due, in milliseconds
   */
  step(now: number, runTransaction: (body: (tx: ApplyTransaction) => void) => void): number {
    if (this.tables.size === 0) return Infinity;
    if (now < this.nextStepAt) return this.nextStepAt - now;
    const accounts = this.context.sums.accounts.list(this.position, ACCOUNTS_PER_STEP);
    if (accounts.length === 0 && this.position === FIRST_CELL) return Infinity;
    const due = accounts.filter((account) => this.isDue(account, now));
    if (due.length > 0) {
      runTransaction((tx) => this.settle(tx, "all", due));
      this.pauseMs = undefined;
    }
    const hasMore = accounts.length === ACCOUNTS_PER_STEP;
    this.position = hasMore ? accounts.at(-1)!.cell : FIRST_CELL;
    this.nextStepAt = now + (hasMore ? POLL_INTERVAL_MS / 10 : POLL_INTERVAL_MS);
    return this.nextStepAt - now;
  }

  /**
   * Pays without a pause. Nothing more may be applied in the transaction.
   * @param part "pending" only moves the pending entries onto the stream's value, so that they publish no old one
   */
  settle(tx: ApplyTransaction, part: "all" | "pending", accounts?: readonly Account[]): void {
    const { sums, isHeld } = this.context;
    if (this.tables.size === 0) return;
    tx.flushDeletions();
    for (const [name, some] of Map.groupBy(accounts ?? sums.accounts.list(), ({ cell }) => cell[1])) {
      if (isHeld(name)) continue;
      const local = this.tables.get(name);
      const { closed = [], open = [] } = Object.groupBy(some, (account) => this.isClosed(account) ? "closed" : "open");
      for (const account of closed) {
        sums.accounts.delete(account);
        sums.activity.delete(account.cell.join());
      }
      if (local !== undefined) this.pay(tx, local, open, part);
    }
  }

  private isDue(account: Account, now: number): boolean {
    const { sums, random, isHeld } = this.context;
    if (isHeld(account.cell[1])) return false;
    this.pauseMs ??= MIN_PAUSE_MS + random.bytes(1)[0]! / 256 * (MAX_PAUSE_MS - MIN_PAUSE_MS);
    const activity = sums.activity.get(account.cell.join());
    // A positive payment only raises the value, so it overwrites no other increase.
    const activeAt = (account.debt > 0n ? activity?.assignedAt : activity?.changedAt) ?? -Infinity;
    return now - activeAt >= this.pauseMs && (account.debt !== 0n || this.isClosed(account));
  }

  private isClosed({ cell: [column, table], key, debt, through }: Account): boolean {
    const local = this.tables.get(table);
    if (local === undefined) return !this.context.mapping.installed.captured.has(table);
    if (!local.table.columns.map(fold).includes(column) || key.length !== local.table.key.length) return true;
    if (debt !== 0n || (local.log.lowest() ?? Infinity) <= through) return false;
    while (!local.pending.indexNextBatch()) continue;
    return !local.pending.hasEntry(key);
  }

  private pay(tx: ApplyTransaction, local: LocalTable, accounts: readonly Account[], part: "all" | "pending"): void {
    const { db, sums, mapping, onOverflow } = this.context;
    const { table, log, writer } = local;
    const pending = tx.getPendingRows(local);
    const entries = new EntryWriter(db, table, mapping.installed.schema.encoding);
    const head = log.highest();
    for (const account of accounts.filter(({ debt }) => debt !== 0n)) {
      const column = table.columns.map(fold).indexOf(account.cell[0]);
      const readEntries = () => pending?.readEntries(account.key) ?? [];
      deriveStreamValue(account, log, column, readEntries, writer);
      const row = writer.read(account.key);
      const count = toCount(row?.[column]);
      let amount = account.debt;
      if (part === "pending") {
        const [behind, added] = [subtractCounts(account.stream, count), sumEntries(log, readEntries(), column)];
        if (behind === undefined || added === undefined || !log.sumColumns.includes(column)) continue;
        amount = behind + added;
      }
      sums.accounts.write({ ...account, debt: account.debt - amount });
      // A delete, or a value that is not an integer, has replaced the count.
      if (row === undefined || typeof count === "string" || amount === 0n) continue;
      const total = (count ?? 0n) + amount;
      if (total !== BigInt.asIntN(64, total)) {
        onOverflow(table.name);
        continue;
      }
      writer.updateExisting({ columns: [column], valueIndexes: [0] }, [total], account.key);
      // Without merge rules, a change log has no patches.
      if (log.shape.merge === undefined) tx.updates.republish(table, account.key);
      else {
        entries.add({ op: OP_BEFORE_IMAGE, values: row });
        entries.add({ op: OP_MERGED_UPDATE, values: row.with(column, total) });
      }
    }
    if (log.highest() === head) return;
    markPayments(db, table.name, head);
    new RestoreBarrierStore(db).extendOlderEntries(table.name, head, log.highest());
    tx.mustCommit = tx.updates.hasPayments = true;
  }
}
