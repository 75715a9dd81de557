/** Reads the head, or highest sequence number, of every change log in one snapshot. */
import type { Database, Statement } from "../../core/database_interface.ts";
import { schemaVersion } from "../catalog/introspect.ts";
import { transaction } from "../driver/connection.ts";
import { id } from "../driver/quote.ts";
import { logName } from "./triggers.ts";

/** Larger queries are slower, because SQLite walks the list of open cursors whenever it opens or closes one. */
const LOGS_PER_QUERY = 25;

export interface LogHead {
  /** The case-folded table name. */
  readonly name: string;
  /** 0 if the log has never had an entry. */
  readonly seq: number;
}

interface LogGroup {
  readonly query: Statement;
  readonly heads: readonly { readonly name: string; seq: number }[];
}

export class LogHeads {
  private readonly groups: LogGroup[] = [];
  private readonly heads: readonly LogHead[];

  /** @param tables Pairs of the name to report and the table's name. */
  constructor(private readonly db: Database, tables: readonly (readonly [name: string, table: string])[]) {
    for (let from = 0; from < tables.length; from += LOGS_PER_QUERY) {
      const group = tables.slice(from, from + LOGS_PER_QUERY);
      const columns = group.map(([, table]) => `(SELECT max(seq) FROM ${id(logName(table))})`);
      const query = db.prepare(`SELECT ${columns.join(", ")}`);
      this.groups.push({ query, heads: group.map(([name]) => ({ name, seq: 0 })) });
    }
    this.heads = this.groups.flatMap(({ heads }) => heads);
  }

  /**
   * Passes the heads to `use`, which runs in the same read transaction and must not keep them.
   * @returns undefined if the schema version differs from `version`.
   */
  read<T>(version: number, use: (heads: readonly LogHead[]) => T): T | undefined {
    return transaction(this.db, "DEFERRED", () => {
      if (schemaVersion(this.db) !== version) return undefined;
      for (const { query, heads } of this.groups) {
        const row = query.get()!;
        heads.forEach((head, index) => head.seq = Number(row[index] ?? 0));
      }
      return use(this.heads);
    });
  }
}
