/** Computes this node's response to a verification request by reading a table chunk in one snapshot. */
import { errorMessage } from "../../core/errors.ts";
import { sqliteProblem } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { bytesOf, type SqlValue } from "../../wire/change.ts";
import { MISSING, PENDING, type PieceAnswer, type PieceQuestion, type RowKey } from "../../wire/verify_codec.ts";
import { rowDigest } from "../../wire/row_digest.ts";
import { rowName } from "../../wire/row_key.ts";
import { bucketOf, BucketSums, STEP_ROWS } from "./bucket_digests.ts";
import { type ComparedTable, SchemaChangedError, type Surroundings } from "./context.ts";

/** The number of buckets per chunk. Each holds few enough rows to list individually if its sums differ. */
export const PIECE_BUCKETS = 32;
/**
 * Reading a chunk blocks apply, so the response is truncated at these time and row limits. The time limit applies only
 * after a minimum of rows or bytes, because on a busy machine time passes without progress.
 */
const READ_MS = 25;
const READ_ROWS = 4_000;
const LEAST_ROWS = 500;
const LEAST_BYTES = 1024 * 1024;
const DIGITS = 16;

type Found = Omit<PieceAnswer, "kind" | "id" | "cannot">;

const NOTHING: Found = { rows: [], sums: [], count: 0, states: [], owed: [0, 0], isCut: false };

/** Builds the response to a request. Returns undefined after a transient error; the requester will retry. */
export function answerPiece(shard: number, question: PieceQuestion, node: Surroundings): PieceAnswer | undefined {
  const head = { kind: "answer", id: question.id } as const;
  try {
    const table = comparable(shard, question, node);
    if (typeof table === "string") return { ...head, ...NOTHING, cannot: table };
    const found = question.kind === "rows" ? statesOf(question, table, node) : readPiece(shard, question, table, node);
    return { ...head, ...found, cannot: null };
  } catch (error) {
    if (error instanceof SchemaChangedError || sqliteProblem(error) !== "other") return undefined;
    return { ...head, ...NOTHING, cannot: errorMessage(error) };
  }
}

/** Returns the local table to compare, or the reason why this node cannot compare it. */
function comparable(shard: number, { shape }: PieceQuestion, node: Surroundings): ComparedTable | string {
  const found = node.tableOf(shape);
  if (found === undefined) return "the table has parked changes or different columns";
  const { table, columns } = found;
  const isSame = shape.key.every((column, place) => columns[column] === table.keyIndexes[place]) &&
    shape.affinities.every((affinities, column) => affinities.at(-1) === table.affinities[columns[column]!]);
  if (!isSame) return "the table has a different primary key or column type";
  const isOwed = node.gaps().some((gap) => gap.table === fold(table.name) && gap.shard === shard);
  return isOwed ? "the table was written without triggers and is being repaired" : found;
}

/** Reports the state of each requested row, and which pending entries could have displaced a missing row. */
function statesOf({ rows }: PieceQuestion, { table, columns }: ComparedTable, node: Surroundings): Found {
  const name = fold(table.name);
  const oldest = table.uniques.length === 0 ? 0 : node.oldestPending(name);
  const states = node.rowsOf(table.name, rows.map(({ key }) => key)).map((row) => {
    if (row === "pending") return PENDING;
    return row === undefined ? MISSING : digits(rowDigest(columns.map((column) => row[column]!)));
  });
  return { ...NOTHING, states, owed: [oldest, node.newest(name)] };
}

/** Returns the chunk's bucket sums, or the keys and digests in the requested buckets. */
function readPiece(
  shard: number,
  { kind, shape, rows, before, buckets }: PieceQuestion,
  { table, columns }: ComparedTable,
  node: Surroundings,
): Found {
  const wanted = new Set(buckets);
  const totals = new BucketSums(PIECE_BUCKETS, table.collations);
  const found: RowKey[] = [];
  let [count, read, bytes, isCut] = [0, 0, 0, false];
  let last: readonly SqlValue[] = [];
  const start = node.now();
  const range = { after: before > 0 ? rows[0]!.key : undefined, upTo: rows[before]?.key };
  const end = range.upTo && rowName(range.upTo, table.collations);
  node.readPiece(table, range, (next) => {
    for (let some = next(STEP_ROWS); some.length > 0; some = next(STEP_ROWS)) {
      read += some.length;
      for (const row of some) {
        bytes += bytesOf(row);
        last = shape.key.map((column) => row[columns[column]!]!);
        if (node.shardOf(table.name, last) !== shard) continue;
        count++;
        if (kind === "keys" && !wanted.has(bucketOf(last, table.collations, PIECE_BUCKETS))) continue;
        const digest = rowDigest(columns.map((column) => row[column]!));
        if (kind === "keys") found.push({ key: last, digest });
        else totals.add(last, digest);
      }
      const mayEnd = (read >= LEAST_ROWS || bytes >= LEAST_BYTES) && node.now() - start >= READ_MS;
      if (read < READ_ROWS && !mayEnd) continue;
      // Do not read ahead to check for more rows, because the next row may be large.
      isCut = rowName(last, table.collations) !== end;
      return;
    }
  });
  // The last key of a truncated response marks where reading stopped.
  if (isCut) found.push({ key: last, digest: 0n });
  return { ...NOTHING, rows: found, count, isCut, sums: kind === "keys" ? [] : [...totals.sums].map(digits) };
}

function digits(digest: bigint): string {
  return BigInt.asUintN(64, digest).toString(16).padStart(DIGITS, "0");
}
