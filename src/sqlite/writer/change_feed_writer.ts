/** Extends RowWriter to report the key of every written row to the change feed. */
import type { Change, SqlValue } from "../../wire/change.ts";
import type { Database } from "../../core/database_interface.ts";
import type { ChangeFeedTable } from "./change_feed_table.ts";
import { type CarriedColumns, type DisplacementRules, RowWriter } from "./row_writer.ts";
import type { Table } from "../catalog/introspect.ts";
import type { TriggerPolicy } from "./trigger_policy.ts";
import type { TextEncoding } from "../driver/values.ts";

type Key = readonly SqlValue[];

export class ChangeFeedWriter extends RowWriter {
  constructor(
    db: Database,
    table: Table,
    policy: TriggerPolicy,
    encoding: TextEncoding,
    private readonly feed: ChangeFeedTable,
  ) {
    super(db, table, policy, encoding);
  }

  override insertOrUpdate(carried: CarriedColumns, values: readonly SqlValue[], key: Key): void {
    super.insertOrUpdate(carried, values, key);
    this.feed.trackKeys(this.table, [key]);
  }

  override insertRun(carried: CarriedColumns, changes: readonly Change[], keys: readonly SqlValue[][]): void {
    super.insertRun(carried, changes, keys);
    this.feed.trackKeys(this.table, keys);
  }

  override updateExisting(carried: CarriedColumns, values: readonly SqlValue[], key: Key): boolean {
    const existed = super.updateExisting(carried, values, key);
    if (existed) this.feed.trackKeys(this.table, [key]);
    return existed;
  }

  protected override patchRows(carried: CarriedColumns, changes: readonly Change[], keys: readonly Key[]): void {
    super.patchRows(carried, changes, keys);
    this.feed.trackKeys(this.table, keys);
  }

  override upsert(carried: CarriedColumns, values: readonly SqlValue[], key: Key, rules: DisplacementRules): void {
    super.upsert(carried, values, key, rules);
    this.feed.trackKeys(this.table, [key]);
  }

  /** Also records displaced rows, which RowWriter deletes through this method. */
  override remove(key: Key): boolean {
    const existed = super.remove(key);
    if (existed) this.feed.trackKeys(this.table, [key]);
    return existed;
  }

  override removeRun(keys: readonly Key[]): void {
    super.removeRun(keys);
    this.feed.trackKeys(this.table, keys);
  }
}
