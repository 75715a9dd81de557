/**
 * Discards all pending entries of a node whose lease was revoked, and restores its rows from another node's snapshot.
 * Entries that the application adds meanwhile may build on discarded rows, so they are discarded too.
 */
import { join } from "node:path";
import type { Database } from "../../core/database_interface.ts";
import { SHORT_ID_LENGTH } from "../../core/format.ts";
import { readSchema } from "../../sqlite/catalog/introspect.ts";
import { RowFinder } from "../../sqlite/catalog/table_reader.ts";
import { type ChangeLog, countDiscard } from "../../sqlite/changelog/change_log.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { type Conflict, ConflictStore } from "../../sqlite/metadata/conflicts.ts";
import { readPositions } from "../../sqlite/metadata/cursors.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { OP_INSERT, OP_UPDATE, type SqlValue, type TableChanges, toDisplayValue } from "../../wire/change.ts";
import { serializeKey } from "../../wire/row_key.ts";
import type { TableMapping } from "../apply/table_mapping.ts";
import type { ApplyTransaction } from "../apply/transaction.ts";
import { type ChunkUpdate, columnIndexes, isEqual, type TableDiff, UNKNOWN_ORIGIN } from "../repair/table_diff.ts";
import { appendDurably } from "../../runtime/atomic_file.ts";

/** The file in the data directory for discarded rows that do not fit in the conflict log. */
const OVERFLOW_FILE = "rewound.jsonl";
/** The number of rows that one transaction records, or of entries that it deletes. */
const CHUNK_SIZE = 500;
/** Tables that the application keeps writing are compared this often without the write lock, and then with it. */
const UNLOCKED_ROUNDS = 2;

/** A row that has pending entries, described by the first of them. */
interface ChangedRow {
  readonly id: string;
  readonly key: readonly SqlValue[];
  readonly isInserted: boolean;
}

export class Rewind {
  /** The IDs of the discarded rows in the conflict log, and of those in the overflow file. */
  readonly logged = new Set<string>();
  readonly overflowed = new Set<string>();
  private readonly conflicts: ConflictStore;

  constructor(
    private readonly db: Database,
    private readonly snapshot: Database,
    private readonly mapping: TableMapping,
    private readonly rows: TableDiff,
    private readonly folder: string,
  ) {
    this.conflicts = new ConflictStore(db);
  }

  /** Yields the transactions that restore the rows, except those that the application changes in the meantime. */
  *steps(): Generator<ChunkUpdate> {
    for (let round = 0; round < UNLOCKED_ROUNDS; round++) {
      const tables = yield* this.discardEntries();
      yield* this.rows.differences(round === 0 ? undefined : tables);
    }
  }

  /** Restores the remaining rows. Call it in the transaction that ends the resync. */
  finish(tx: ApplyTransaction): void {
    for (const step of this.remainingSteps()) step?.(tx);
  }

  private *remainingSteps(): Generator<ChunkUpdate> {
    yield* this.rows.differences(yield* this.discardEntries());
  }

  /** Yields the steps that move the pending entries to the conflict log, and returns the tables that had any. */
  private *discardEntries(): Generator<ChunkUpdate, ReadonlySet<string>> {
    const tables = new Set<string>();
    for (const [name, log] of this.mapping.logs) {
      const { seqs, rows } = this.listEntries(log);
      if (seqs.length > 0) tables.add(name);
      for (let start = 0; start < rows.length; start += CHUNK_SIZE) {
        yield () => this.record(this.describeRows(name, log, rows.slice(start, start + CHUNK_SIZE)));
      }
      for (let start = 0; start < seqs.length; start += CHUNK_SIZE) {
        yield () => {
          countDiscard(this.db);
          log.delete(seqs.slice(start, start + CHUNK_SIZE));
        };
      }
    }
    return tables;
  }

  private listEntries(log: ChangeLog): { seqs: number[]; rows: ChangedRow[] } {
    const { table, key: keyIndexes, collations } = log.shape;
    const prefix = `${this.mapping.installed.nodeId.slice(0, SHORT_ID_LENGTH)}-${table}`;
    const seqs: number[] = [];
    const rows = new Map<string, ChangedRow>();
    for (const { seq, op, stamp, values } of log.readEntries(0, log.highest())) {
      const key = keyIndexes.map((index) => values[index]!);
      const name = serializeKey(key, collations);
      // The stamp distinguishes entries whose number was reused after a rollback.
      const id = `${prefix}-${seq}r${BigInt.asUintN(16, stamp).toString(16)}`;
      if (!rows.has(name)) rows.set(name, { id, key, isInserted: op === OP_INSERT });
      seqs.push(seq);
    }
    return { seqs, rows: [...rows.values()] };
  }

  /** Describes each row as the application left it, unless the cluster has the same row. */
  private describeRows(name: string, { shape }: ChangeLog, rows: readonly ChangedRow[]): Conflict[] {
    const { db, snapshot, mapping: { installed } } = this;
    const table = installed.captured.get(name)!;
    const other = readCapturedTables(snapshot).tables.find((table) => fold(table.name) === name)!;
    const keys = rows.map(({ key }) => key);
    const read = (finder: RowFinder) => finder.withKeys(() => keys, () => keys.map((key) => finder.read(key)));
    const losers = read(new RowFinder(db, table, installed.schema.encoding));
    const indexes = columnIndexes(other, table);
    const winners = read(new RowFinder(snapshot, other, readSchema(snapshot, true).encoding))
      .map((row) => row && indexes.map((index) => row[index]!));
    const { columns, key, fingerprint, affinities } = shape;
    const toChanges = (values: readonly SqlValue[] | undefined): TableChanges | undefined => {
      const changes = values && [{ op: OP_UPDATE, seq: 0, stamp: 0n, values } as const];
      return changes && { table: table.name, columns, key, fingerprint, affinities, changes };
    };
    const time = readPositions(db).get(0)!.time;
    return rows.flatMap(({ id, isInserted }, index): Conflict[] => {
      const [winner, loser] = [winners[index], losers[index]];
      if (loser === undefined ? winner === undefined : isEqual(loser, winner)) return [];
      // Restoring such a row must not overwrite the cluster's, which is another record.
      const kind = isInserted && winner && loser ? "insert/insert" : "rewound";
      const nodes = { winnerNode: UNKNOWN_ORIGIN, loserNode: installed.nodeId };
      return [{ id, time, table: table.name, kind, ...nodes, winner: toChanges(winner), loser: toChanges(loser) }];
    });
  }

  private record(conflicts: readonly Conflict[]): void {
    let { entries, bytes } = this.conflicts.getRemainingCapacity();
    const lines: string[] = [];
    for (const conflict of conflicts) {
      const size = entries-- > 0 ? this.conflicts.record(conflict, bytes) : undefined;
      bytes -= size ?? 0;
      if (size === undefined && !this.overflowed.has(conflict.id)) lines.push(formatLine(conflict));
      if (size !== undefined) this.logged.add(conflict.id);
    }
    if (lines.length === 0) return;
    appendDurably(join(this.folder, OVERFLOW_FILE), lines.join(""));
    for (const { id } of conflicts) if (!this.logged.has(id)) this.overflowed.add(id);
  }
}

/** Formats a discarded row, or the key of a discarded deletion, as a line of JSON. Large integers become strings. */
function formatLine({ id, table, winner, loser }: Conflict): string {
  const { columns, key, changes: [change] } = (loser ?? winner)!;
  const indexes = loser === undefined ? key : [...columns.keys()];
  const row = Object.fromEntries(indexes.map((index) => [columns[index], toDisplayValue(change!.values[index]!)]));
  const line = { id, table, deleted: loser === undefined, row };
  return `${JSON.stringify(line, (_, value) => typeof value === "bigint" ? String(value) : value)}\n`;
}
