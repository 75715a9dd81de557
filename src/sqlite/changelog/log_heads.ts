/**
 * Reads the head, or highest sequence number, of every change log in one snapshot.
 *
 * Any commit by another connection empties the page cache, so each log costs a read from the file. With many tables,
 * idle logs are therefore skipped. A log with at most one row consists only of its root page, and cannot have changed
 * unless that page was written to the WAL. Whenever the WAL cannot show that, all logs are read.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import { schemaVersion } from "../catalog/introspect.ts";
import { transaction } from "../driver/connection.ts";
import { fold, id } from "../driver/quote.ts";
import { WalPages, type WalPosition } from "../driver/wal_pages.ts";
import { logName } from "./triggers.ts";

/** Larger queries are slower, because SQLite walks the list of open cursors whenever it opens or closes one. */
const LOGS_PER_QUERY = 10;
/** With fewer logs, inspecting the WAL saves too little. */
const MIN_LOGS_TO_SKIP = 50;
/** Limits the time spent on a WAL that has grown too much to be worth inspecting. */
const MAX_FRAMES_PER_LOG = 0.2;

export interface LogHead {
  /** The case-folded table name. */
  readonly name: string;
  /** 0 if the log has never had an entry. */
  readonly seq: number;
}

/** Logs that one query reads. */
interface LogGroup {
  /** Returns the highest sequence number of each log, followed by the lowest of each if logs can be skipped. */
  readonly query: Statement;
  readonly logs: readonly { readonly name: string; readonly log: string; seq: number; rootPage: number }[];
  /** True if no log had more than one row when the group was last read. */
  isIdle: boolean;
}

export class LogHeads {
  private readonly groups: LogGroup[] = [];
  private readonly heads: LogGroup["logs"];
  private readonly wal: WalPages | undefined;
  /** A position up to which all heads are current. */
  private position: WalPosition | undefined;
  /** The schema version for which the root pages are known. */
  private rootPagesVersion: number | undefined;

  /** @param tables Pairs of the name to report and the table's name. */
  constructor(private readonly db: Database, tables: readonly (readonly [name: string, table: string])[]) {
    this.wal = tables.length >= MIN_LOGS_TO_SKIP ? WalPages.create(db) : undefined;
    const aggregates = this.wal === undefined ? ["max"] : ["max", "min"];
    for (let from = 0; from < tables.length; from += LOGS_PER_QUERY) {
      const logs = tables.slice(from, from + LOGS_PER_QUERY)
        .map(([name, table]) => ({ name, log: logName(table), seq: 0, rootPage: 0 }));
      const columns = aggregates.flatMap((end) => logs.map(({ log }) => `(SELECT ${end}(seq) FROM ${id(log)})`));
      this.groups.push({ query: db.prepare(`SELECT ${columns.join(", ")}`), logs, isIdle: false });
    }
    this.heads = this.groups.flatMap(({ logs }) => logs);
  }

  /**
   * Passes the heads to `use`, which runs in the same read transaction and must not keep them.
   * @returns undefined if the schema version differs from `version`.
   */
  read<T>(version: number, use: (heads: readonly LogHead[]) => T): T | undefined {
    const position = this.wal?.readPosition();
    return transaction(this.db, "DEFERRED", () => {
      if (schemaVersion(this.db) !== version) return undefined;
      const written = this.listWrittenPages(version);
      for (const group of this.groups) {
        const isUnchanged = written !== undefined && group.isIdle &&
          !group.logs.some(({ rootPage }) => written.has(rootPage));
        if (!isUnchanged) readGroup(group);
      }
      this.position = position;
      return use(this.heads);
    });
  }

  /** Returns the pages that may have changed since the previous read, or undefined if they are unknown. */
  private listWrittenPages(version: number): ReadonlySet<number> | undefined {
    if (this.wal === undefined) return undefined;
    if (this.rootPagesVersion !== version) this.loadRootPages(version);
    return this.position && this.wal.listPagesAfter(this.position, this.heads.length * MAX_FRAMES_PER_LOG);
  }

  private loadRootPages(version: number): void {
    const rows = this.db.prepare("SELECT name, rootpage FROM main.sqlite_schema WHERE type = 'table'").all();
    const rootPages = new Map(rows.map(([name, page]) => [fold(String(name)), Number(page)]));
    for (const head of this.heads) head.rootPage = rootPages.get(fold(head.log))!;
    this.rootPagesVersion = version;
    this.position = undefined;
  }
}

function readGroup(group: LogGroup): void {
  const { query, logs } = group;
  const row = query.get()!;
  logs.forEach((log, index) => log.seq = Number(row[index] ?? 0));
  group.isIdle = logs.every((_, index) => row[index] === row[logs.length + index]);
}
