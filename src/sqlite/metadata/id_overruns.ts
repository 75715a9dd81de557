/**
 * Finds the statements that have inserted past the end of the node's ID block. SQLite reads a table's counter once per
 * statement, so no trigger can prevent that. The change log shows it before another node has seen the rows.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import { MAX_ID_BLOCK } from "../../core/defaults.ts";
import { OP_INSERT } from "../../wire/change.ts";
import type { Table } from "../catalog/introspect.ts";
import { logName, valueColumn } from "../changelog/triggers.ts";
import { id } from "../driver/quote.ts";
import type { IdBlocks } from "./id_blocks.ts";

export interface IdOverrun {
  readonly table: string;
  /** The number of consecutive IDs, counted up to about MAX_ID_BLOCK. */
  readonly rows: number;
  /** The block size that would have held them, or undefined if none is large enough. */
  readonly block: number | undefined;
}

/** Returns a block size that holds a statement with this many rows. It can exceed MAX_ID_BLOCK. */
export function chooseLargerBlock(rows: number, block: number): number {
  return 2 ** Math.ceil(Math.log2(2 * Math.max(rows, block)));
}

/** Reports a table's first overrun, and each later one that needs a larger block. */
export class OverrunFinder {
  private checkedSeq = 0n;
  private reportedBlock = 0;
  /** It runs before each scan's inserts are published, so it is compiled only once. */
  private selectOverrun: Statement | undefined;

  constructor(private readonly db: Database, private readonly table: Table) {}

  /** @param knownId the highest ID before the inserts. Entries of older rows, as from a backfill, are ignored */
  find({ place, of, block }: IdBlocks, knownId: bigint): IdOverrun | undefined {
    if (this.reportedBlock > MAX_ID_BLOCK) return undefined;
    const [log, key] = [id(logName(this.table.name)), id(valueColumn(this.table.key[0]!))];
    const inserts = `${log} WHERE op = ${OP_INSERT}`;
    const previousId = `SELECT ${key} FROM ${inserts} AND seq < entry.seq ORDER BY seq DESC LIMIT 1`;
    const isAfterBlock = `${key} % ? = ?`;
    this.selectOverrun ??= this.db.prepare(
      `SELECT (SELECT seq FROM (SELECT * FROM ${inserts}) AS entry WHERE seq > ? AND ${key} > ? AND ${isAfterBlock}
        AND ${key} - 1 = (${previousId}) ORDER BY seq), (SELECT ifnull(max(seq), 0) FROM ${log})`,
    );
    const [cycle, blockEnd] = [BigInt(of * block), BigInt((place + 1) % of * block)];
    const [seq, lastSeq] = this.selectOverrun.get(this.checkedSeq, knownId, cycle, blockEnd) as [bigint | null, bigint];
    this.checkedSeq = lastSeq;
    if (seq === null) return undefined;
    const nearby = `SELECT ${key} AS id, seq FROM ${inserts} AND seq >= ? ORDER BY seq LIMIT ${MAX_ID_BLOCK + block}`;
    const runs = `SELECT id - row_number() OVER (ORDER BY seq) AS run FROM (${nearby})`;
    const longestRun = this.db.prepare(`SELECT count(*) FROM (${runs}) GROUP BY run ORDER BY 1 DESC LIMIT 1`);
    const rows = Number(longestRun.get(seq - BigInt(block))![0]);
    const needed = chooseLargerBlock(rows, block);
    if (needed <= this.reportedBlock) return undefined;
    this.reportedBlock = needed;
    return { table: this.table.name, rows, block: needed <= MAX_ID_BLOCK ? needed : undefined };
  }
}
