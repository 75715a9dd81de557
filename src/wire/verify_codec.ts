/**
 * What nodes say when they compare all their tables: a piece of a table, at the place that the message has in its stream. It
 * travels like a change of a table that no node has, under a name by which nodes that don't know it skip it.
 */
import { type Change, NO_AFFINITY, OP_DELETE, OP_INSERT, type SqlValue, type TableShape } from "./change.ts";
import { isShape, pack, unpack } from "./gap_repair_codec.ts";
import { decodeFrame, encodeFrame } from "./frame_codec.ts";

/** Version 0.1 takes it for the temporary copy of a migration */
export const PIECES_SHAPE: TableShape = {
  table: "__temp__marmot_pieces",
  columns: ["said"],
  key: [0],
  fingerprint: "0".repeat(16),
  affinities: [NO_AFFINITY],
};

/** A key of a table, and a digest of its row where one belongs to it. */
export interface RowKey {
  readonly key: readonly SqlValue[];
  readonly digest: bigint;
}

interface About {
  readonly id: string;
  /** of the node that asks: what is compared are its columns */
  readonly shape: TableShape;
  readonly rows: readonly RowKey[];
}

/** Asks all nodes about a piece of a table. */
export interface PieceQuestion extends About {
  /** digests of the piece's rows, added up by buckets; the keys of some buckets; or what becomes of the rows that are named */
  readonly kind: "sums" | "keys" | "rows";
  /** sums and keys: how many of `rows` are in front of the piece (0 or 1); another one is the last key that belongs to it */
  readonly before: number;
  readonly buckets: readonly number[];
}

export interface PieceAnswer extends Omit<About, "shape"> {
  readonly kind: "answer";
  /** why this node can't compare the table */
  readonly cannot: string | null;
  /** 16 hex digits for each bucket */
  readonly sums: readonly string[];
  readonly count: number;
  /** for each row that was asked about: its digest, or one of the words below */
  readonly states: readonly string[];
  /**
   * Where rows displace others: the oldest entry of the table's log that is pending, 0 if none is, and the newest that there was.
   * A row that is missing may have been displaced by what is pending.
   */
  readonly owed: readonly [oldest: number, newest: number];
  /** the piece was too large: the answer is about its rows up to the last one of `rows` */
  readonly isCut: boolean;
}

/** Rows that are not there, and those about which something is pending. */
export const MISSING = "missing";
export const PENDING = "pending";

/** Tells one node to publish its rows as they are. */
export interface PieceOrder extends About {
  readonly kind: "publish";
  readonly node: string;
  /** as in an answer: rows that are others by now stay as they are */
  readonly states: readonly string[];
}

export type PieceNote = PieceQuestion | PieceAnswer | PieceOrder;

/** Behind the rows of a restore of the cluster: what a node had written before it passes this goes under them. */
export interface RestoreNote extends Omit<About, "shape"> {
  readonly kind: "restored";
}

/** The frame of a message. */
export function encodePieceNote({ rows, ...head }: PieceNote | RestoreNote): Uint8Array {
  const columns = rows[0]?.key.map((_, place) => `${place}`) ?? [];
  const shape = { ...PIECES_SHAPE, columns, key: columns.map((_, place) => place), affinities: columns.map(() => "") };
  const changes = rows.map(({ key, digest }): Change => ({ op: OP_DELETE, seq: 0, stamp: digest, values: key }));
  const said = pack(head, rows.length === 0 ? new Uint8Array(0) : encodeFrame([{ ...shape, changes }]));
  return encodeFrame([{ ...PIECES_SHAPE, changes: [{ op: OP_INSERT, seq: 0, stamp: 0n, values: [said] }] }]);
}

/** @returns undefined for what only a newer Marmot understands. Throws MessageFormatError for what none has written. */
export function decodePieceNote({ values: [said] }: Change): PieceNote | RestoreNote | undefined {
  if (!(said instanceof Uint8Array)) return undefined;
  const { head, body } = unpack(said, isHead);
  if (!isKnown(head)) return undefined;
  const rows = decodeFrame(body).flatMap(({ changes }) =>
    changes.map(({ values, stamp }) => ({ key: values, digest: stamp }))
  );
  return { ...head, rows };
}

interface Head {
  readonly kind: string;
  readonly id: string;
}

type Known =
  | Omit<PieceQuestion, "rows">
  | Omit<PieceAnswer, "rows">
  | Omit<PieceOrder, "rows">
  | Omit<RestoreNote, "rows">;

function isHead(head: unknown): head is Head {
  if (typeof head !== "object" || head === null) return false;
  const { kind, id, shape, before, buckets, sums, states, owed, node } = head as Record<string, unknown>;
  if (typeof kind !== "string" || typeof id !== "string") return false;
  if (kind === "answer") return [sums, states, owed].every(Array.isArray);
  if (kind === "publish") return isShape(shape) && typeof node === "string" && Array.isArray(states);
  if (["sums", "keys", "rows"].includes(kind)) {
    return isShape(shape) && Array.isArray(buckets) && typeof before === "number";
  }
  return true;
}

function isKnown(head: Head): head is Known {
  return ["answer", "publish", "restored", "sums", "keys", "rows"].includes(head.kind);
}
