/** What this node says of a piece of a table, as it is at one moment. */
import { errorMessage } from "../../core/errors.ts";
import { sqliteProblem } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { bytesOf, type SqlValue } from "../../wire/change.ts";
import { MISSING, PENDING, type PieceAnswer, type PieceQuestion, type RowKey } from "../../wire/verify_codec.ts";
import { rowDigest } from "../../wire/row_digest.ts";
import { rowName } from "../../wire/row_key.ts";
import { bucketOf, BucketSums, STEP_ROWS } from "./bucket_digests.ts";
import { type ComparedTable, SchemaChangedError, type Surroundings } from "./context.ts";

/** A piece has as many, so that the rows of one that differ can be told one by one */
export const PIECE_BUCKETS = 32;
/**
 * Nothing is applied while a piece is read: what takes longer, ms, or has more rows, is answered in part. That has so many rows at
 * least, or bytes, since on a busy machine time passes without any work.
 */
const READ_MS = 25;
const READ_ROWS = 4_000;
const LEAST_ROWS = 500;
const LEAST_BYTES = 1024 * 1024;
const DIGITS = 16;

type Found = Omit<PieceAnswer, "kind" | "id" | "cannot">;

const NOTHING: Found = { rows: [], sums: [], count: 0, states: [], owed: [0, 0], isCut: false };

/** @returns undefined when it can't be told now: whoever asks will ask again */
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

/** @returns why the table can't be compared, if so */
function comparable(shard: number, { shape }: PieceQuestion, node: Surroundings): ComparedTable | string {
  const found = node.tableOf(shape);
  if (found === undefined) return "changes of the table wait there, or it has other columns";
  const { table, columns } = found;
  const isSame = shape.key.every((column, place) => columns[column] === table.keyIndexes[place]) &&
    shape.affinities.every((affinities, column) => affinities.at(-1) === table.affinities[columns[column]!]);
  if (!isSame) return "its key or the type of a column is another one there";
  const isOwed = node.gaps().some((gap) => gap.table === fold(table.name) && gap.shard === shard);
  return isOwed ? "it was written to without triggers there, and is being compared for that" : found;
}

function statesOf({ rows }: PieceQuestion, { table, columns }: ComparedTable, node: Surroundings): Found {
  const name = fold(table.name);
  const oldest = table.uniques.length === 0 ? 0 : node.oldestPending(name);
  const states = node.rowsOf(table.name, rows.map(({ key }) => key)).map((row) => {
    if (row === "pending") return PENDING;
    return row === undefined ? MISSING : digits(rowDigest(columns.map((column) => row[column]!)));
  });
  return { ...NOTHING, states, owed: [oldest, node.newest(name)] };
}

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
      // whether there are more is not looked for: the next row may be large
      isCut = rowName(last, table.collations) !== end;
      return;
    }
  });
  // the last row says where it was cut
  if (isCut) found.push({ key: last, digest: 0n });
  return { ...NOTHING, rows: found, count, isCut, sums: kind === "keys" ? [] : [...totals.sums].map(digits) };
}

function digits(digest: bigint): string {
  return BigInt.asUintN(64, digest).toString(16).padStart(DIGITS, "0");
}
