/** Extends RowWriter to report the key of every written row to the change feed. */
import type { Change, SqlValue } from "../../wire/change.ts";
import type { Database } from "../../core/database_interface.ts";
import type { Arrivals } from "./change_feed_table.ts";
import { type Carried, type Displacing, RowWriter } from "./row_writer.ts";
import type { Table } from "../catalog/introspect.ts";
import type { TriggerPolicy } from "./trigger_policy.ts";
import type { TextEncoding } from "../driver/values.ts";

type Key = readonly SqlValue[];

export class NotingWriter extends RowWriter {
  constructor(
    db: Database,
    table: Table,
    policy: TriggerPolicy,
    encoding: TextEncoding,
    private readonly arrivals: Arrivals,
  ) {
    super(db, table, policy, encoding);
  }

  override insertOrUpdate(carried: Carried, values: readonly SqlValue[], key: Key): void {
    super.insertOrUpdate(carried, values, key);
    this.arrivals.wrote(this.table, [key]);
  }

  override insertRun(carried: Carried, changes: readonly Change[], keys: readonly SqlValue[][]): void {
    super.insertRun(carried, changes, keys);
    this.arrivals.wrote(this.table, keys);
  }

  override updateBlind(carried: Carried, values: readonly SqlValue[], key: Key): boolean {
    const wasThere = super.updateBlind(carried, values, key);
    if (wasThere) this.arrivals.wrote(this.table, [key]);
    return wasThere;
  }

  override upsert(carried: Carried, values: readonly SqlValue[], key: Key, how: Displacing): void {
    super.upsert(carried, values, key, how);
    this.arrivals.wrote(this.table, [key]);
  }

  /** Also records displaced rows, which RowWriter deletes through this method. */
  override remove(key: Key): boolean {
    const wasThere = super.remove(key);
    if (wasThere) this.arrivals.wrote(this.table, [key]);
    return wasThere;
  }

  override removeRun(keys: readonly Key[]): void {
    super.removeRun(keys);
    this.arrivals.wrote(this.table, keys);
  }
}
