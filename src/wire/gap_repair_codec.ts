/**
 * What the messages hold by which nodes compare a table: a head in JSON, with its length in front (4 bytes), and then bytes:
 * the digests of a question, 8 bytes each, or the frame of an answer or of a range.
 */
import { malformed } from "./bytes.ts";
import type { TableShape } from "./change.ts";

const LENGTH_BYTES = 4;
const DIGEST_BYTES = 8;

/** Instead of the id of a gap: a node changes rows that it knows, and wants nothing but to hear what is said of them */
export const NO_GAP = "";
/** The id of such a question begins with it */
export const OF_NO_GAP = "rows-";

/** How often a table is asked about, and by whom: a node that has written to it without triggers. */
export interface Question {
  readonly id: string;
  /** the time without triggers: there may be another one since */
  readonly gap: string;
  readonly shape: TableShape;
  /** what the table was called before, the last name first: some nodes still have it under that. Older nodes don't say */
  readonly formerly?: readonly string[];
  /** rows are divided by the hash of their key into so many buckets, a power of two */
  readonly buckets: number;
  /** those in front of it were settled before */
  readonly from: number;
  /** nobody has answered who knows for sure: nodes that ask themselves may answer, too */
  readonly isForAll: boolean;
}

/** Digest of a row of an answer of which a change speaks that waits on that node: whoever asks sends the row as it is there. */
export const WAITS = 1n;

/** What the stream says of the rows in those buckets in which the asking node's differ. */
export interface Answer {
  /** of the question */
  readonly id: string;
  /** the buckets that it is about */
  readonly buckets: readonly number[];
  /** the first bucket that was not looked at: there were too many rows */
  readonly until: number;
  readonly isSure: boolean;
}

/** Rows that no trigger saw. */
export interface Range {
  /** of the question */
  readonly id: string;
  readonly gap: string;
  /** nothing more belongs to this gap */
  readonly isLast: boolean;
}

/** The body of a question. */
export function writeDigests(digests: BigUint64Array): Uint8Array {
  const view = new DataView(new ArrayBuffer(DIGEST_BYTES * digests.length));
  digests.forEach((digest, place) => view.setBigUint64(DIGEST_BYTES * place, digest, true));
  return new Uint8Array(view.buffer);
}

export function readDigests(body: Uint8Array): BigUint64Array {
  if (body.length % DIGEST_BYTES !== 0) throw malformed("its digests are cut off");
  const view = new DataView(body.buffer, body.byteOffset, body.byteLength);
  return BigUint64Array.from(
    { length: body.length / DIGEST_BYTES },
    (_, place) => view.getBigUint64(DIGEST_BYTES * place, true),
  );
}

export function pack(head: object, body: Uint8Array): Uint8Array {
  const text = new TextEncoder().encode(JSON.stringify(head));
  const bytes = new Uint8Array(LENGTH_BYTES + text.length + body.length);
  new DataView(bytes.buffer).setUint32(0, text.length, true);
  bytes.set(text, LENGTH_BYTES);
  bytes.set(body, LENGTH_BYTES + text.length);
  return bytes;
}

/** Throws MessageFormatError for anything that `pack` did not make of such a head. */
export function unpack<T>(
  bytes: Uint8Array,
  isHead: (head: unknown) => head is T,
): { head: T; body: Uint8Array } {
  if (bytes.length < LENGTH_BYTES) throw malformed("it is cut off");
  const length = new DataView(bytes.buffer, bytes.byteOffset).getUint32(0, true);
  if (LENGTH_BYTES + length > bytes.length) throw malformed("it is cut off");
  let head: unknown;
  try {
    head = JSON.parse(
      new TextDecoder("utf-8", { fatal: true }).decode(bytes.subarray(LENGTH_BYTES, LENGTH_BYTES + length)),
    );
  } catch (cause) {
    throw malformed("its head can't be read", { cause });
  }
  if (!isHead(head)) throw malformed("its head has another form");
  return { head, body: bytes.subarray(LENGTH_BYTES + length) };
}

type Fields = Readonly<Record<string, unknown>>;

const isFields = (value: unknown): value is Fields => typeof value === "object" && value !== null;
const isText = (value: unknown) => typeof value === "string";
const isCount = (value: unknown) => Number.isSafeInteger(value) && value as number >= 0;
const isFlag = (value: unknown) => typeof value === "boolean";
const isList = (value: unknown, isItem: (item: unknown) => boolean) => Array.isArray(value) && value.every(isItem);

export function isShape(value: unknown): boolean {
  return isFields(value) && isText(value.table) && isText(value.fingerprint) && isList(value.columns, isText) &&
    isList(value.key, isCount) && isList(value.affinities, isText);
}

export function isQuestion(head: unknown): head is Question {
  return isFields(head) && isText(head.id) && isText(head.gap) && isCount(head.buckets) && isCount(head.from) &&
    isFlag(head.isForAll) && isShape(head.shape) && (head.formerly === undefined || isList(head.formerly, isText));
}

export function isAnswer(head: unknown): head is Answer {
  return isFields(head) && isText(head.id) && isList(head.buckets, isCount) && isCount(head.until) &&
    isFlag(head.isSure);
}

export function isRange(head: unknown): head is Range {
  return isFields(head) && isText(head.id) && isText(head.gap) && isFlag(head.isLast);
}
