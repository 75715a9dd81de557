/** Adds a receiver's unpublished changes of `--sum` columns to an image's values, as if they had followed the migration. */
import type { Table } from "../../sqlite/catalog/introspect.ts";
import { RowFinder } from "../../sqlite/catalog/table_reader.ts";
import type { LogShape } from "../../sqlite/changelog/change_log.ts";
import { type Account, AccountStore } from "../../sqlite/changelog/sum_debts.ts";
import { subtractCounts, toCount } from "../../sqlite/changelog/sum_entries.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { SqlValue, Values } from "../../wire/change.ts";
import { deriveStreamValue, groupByRow, nameCell, sumEntries, writesColumn } from "../apply/sums.ts";
import type { TableMapping } from "../apply/table_mapping.ts";
import type { JobContext } from "./job_context.ts";

export class OwnSums {
  private readonly store: AccountStore;
  /** The cells that pending entries write, by their names after the migration, and the amounts that the stream lacks. */
  private readonly cells = new Map<string, { readonly account: Account; readonly unpublished: bigint | undefined }>();
  /** The accounts to store, which leave the database while its tables are renamed or replaced. */
  private readonly accounts = new Set<Account>();
  private readonly uncertainTables = new Set<string>();

  constructor(private readonly context: JobContext) {
    this.store = new AccountStore(context.db);
  }

  /**
   * Call this before any entry is removed.
   * @param discarded the tables whose entries are about to be rewound
   */
  take({ installed, logs }: TableMapping, rename: (shape: LogShape) => LogShape, discarded: readonly string[]): void {
    const stored = Map.groupBy(this.store.list(), ({ cell: [column, table] }) => `${column}\n${table}`);
    for (const [name, table] of installed.captured) {
      const log = logs.get(name)!;
      const finder = new RowFinder(this.context.db, table, installed.schema.encoding);
      for (const column of log.sumColumns) {
        const { table: newName, columns } = rename(log.shape);
        const nameNew = (key: Values) => nameCell({ ...table, name: newName, columns }, key, column);
        const entries = log.readEntries(0, log.highest()).filter((entry) => writesColumn(entry, column));
        for (
          const { key, items } of groupByRow(table, entries, ({ values }) => table.keyIndexes.map((i) => values[i]!))
        ) {
          const { stream = "unknown", debt = 0n, through = 0 } = this.store.read(nameCell(table, key, column)) ?? {};
          const account: Account = { cell: nameNew(key), key, stream, debt, through };
          deriveStreamValue(account, log, column, () => items, finder);
          const shown = subtractCounts(toCount(finder.read(key)?.[column]), account.stream);
          if (discarded.includes(name)) {
            const added = sumEntries(log, items, column);
            account.debt = shown === undefined || added === undefined ? 0n : debt + shown - added;
            [account.stream, account.through] = ["unknown", 0];
          }
          this.cells.set(account.cell.join(), { account, unpublished: shown === undefined ? shown : shown + debt });
        }
        for (const account of stored.get(`${fold(table.columns[column]!)}\n${name}`) ?? []) {
          const cell = nameNew(account.key);
          this.store.delete(account);
          this.accounts.add(
            this.cells.get(cell.join())?.account ?? { ...account, cell, stream: "unknown", through: 0 },
          );
        }
      }
    }
  }

  /**
   * Returns the value to write over the image's, or undefined if the cell is merged like any other.
   * @param isRepeated true if the entries may include this node's own run of the migration
   */
  add(table: Table, key: Values, column: number, imageValue: SqlValue, isRepeated: boolean): bigint | undefined {
    const cell = this.cells.size > 0 && column >= 0 ? this.cells.get(nameCell(table, key, column).join()) : undefined;
    if (cell?.unpublished === undefined) return undefined;
    const { account, unpublished } = cell;
    const isAmbiguous = isRepeated && unpublished !== 0n && imageValue !== account.stream;
    this.accounts.add(account);
    account.stream = toCount(imageValue);
    const total = subtractCounts(account.stream, -unpublished);
    if (isAmbiguous || total === undefined || total !== BigInt.asIntN(64, total)) {
      return void this.uncertainTables.add(table.name);
    }
    account.debt = 0n;
    return imageValue === null && total === 0n ? undefined : total;
  }

  finish(): void {
    for (const account of this.accounts) this.store.write(account);
    for (const table of this.uncertainTables) {
      this.context.events.push(["sumUncertain", { table, reason: "a migration has changed the same values" }]);
    }
  }
}
