/** Starts the watches of the blobs in this node's messages that a resync skips. The sent log does not have their values. */
import type { Database } from "../core/database_interface.ts";
import type { TableMapping } from "../replication/apply/table_mapping.ts";
import { readSchema } from "../sqlite/catalog/introspect.ts";
import { RowFinder } from "../sqlite/catalog/table_reader.ts";
import { hasHole } from "../sqlite/changelog/blob_zeros.ts";
import type { ChangeLog } from "../sqlite/changelog/change_log.ts";
import { fold, indexOfName } from "../sqlite/driver/quote.ts";
import type { Key, SqlValue } from "../wire/change.ts";

export class SkippedBlobs {
  private schema: ReturnType<typeof readSchema> | undefined;

  constructor(private readonly mapping: TableMapping, private readonly snapshot: Database) {}

  /**
   * If the snapshot's blob is unfinished, the local contents are published. Otherwise they count as sent, so that they
   * cannot undo another node's later edit. Call it before the entries are deleted.
   */
  settle(log: ChangeLog, seqs: readonly number[], time: number): void {
    const { table, columns } = log.shape;
    const blobs = this.mapping.blobs.find(table);
    blobs?.settle(log, seqs, time, (_, column, key) => {
      const [local, remote] = [blobs.watches.readBlob(key, column), this.readRemote(table, key, columns[column]!)];
      const isUnfinished = local instanceof Uint8Array && remote instanceof Uint8Array &&
        local.length === remote.length && hasHole(remote);
      return isUnfinished ? remote : local;
    });
  }

  /** A migration may have removed the table or the column, or changed the key. */
  private readRemote(name: string, key: Key, column: string): SqlValue | undefined {
    const { tables, encoding } = this.schema ??= readSchema(this.snapshot, true);
    const table = tables.get(fold(name));
    if (table?.key.length !== key.length) return undefined;
    return new RowFinder(this.snapshot, table, encoding).read(key)?.[indexOfName(table.columns, column)];
  }
}
