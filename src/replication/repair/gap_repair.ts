/**
 * Repairs a local capture gap by comparing the table with another node and publishing the rows that differ.
 *
 * The request's stream position is the point of comparison. Differing rows are sent as ranges, after the entries that
 * were captured before the gap ended. On every node, changes made after the request take precedence over a range.
 */
import type { Gap } from "../../sqlite/metadata/capture_gaps.ts";
import type { OpenQuestion } from "../../sqlite/metadata/repair_requests.ts";
import {
  type Change,
  OP_DELETE,
  OP_UPDATE,
  type SqlValue,
  type TableChanges,
  type TableShape,
} from "../../wire/change.ts";
import { type Answer, pack, type Range, WAITS, writeDigests } from "../../wire/gap_repair_codec.ts";
import { decodeFrame, encodeFrame, unpackedSize } from "../../wire/message_codec.ts";
import { rowName } from "../../wire/row_key.ts";
import { rowDigest } from "../../wire/row_digest.ts";
import { BucketDigests, bucketOf, type RowPlace, STEP_ROWS } from "./bucket_digests.ts";
import type { RowSource, Surroundings } from "./context.ts";

/** The initial time to wait for a response. It doubles with each attempt. */
const ASK_AGAIN_MS = 3_000;
/** The timeout is at least this multiple of the time that the local table scan took. */
const ANSWER_TIMES = 4;
/** Requests can be infrequent, because a node that starts later finds the request in the stream. */
const PATIENCE_LIMIT_MS = 600_000;
/** The maximum delay before a new request, such as while another node must first publish its own rows. */
const ASK_AGAIN_LIMIT_MS = 60_000;
/** Nodes with a gap of their own may respond after this many attempts, or after this delay if every node has a gap. */
const SURE_TRIES = 3;
const SURE_MS = 1_000;
/** The polling interval while waiting for the publisher, a parked table or a message to be read back. */
const LOOK_MS = 100;
/** The polling interval for waits that may be long, such as for the first peer to join. */
const ALONE_MS = 1_000;
/** Size limits for a range. Applying one range takes the write lock once on every node. */
const FIRST_RANGE_ROWS = 20;
const RANGE_ROWS = 500;
const RANGE_BYTES = 512 * 1024;

type State =
  | { readonly kind: "idle"; readonly after: number }
  | { readonly kind: "reading"; readonly digests: BucketDigests; readonly since: number }
  | { readonly kind: "requested"; readonly id: string; readonly epoch: number | undefined; readonly patience: number }
  /** The request has been read back from the stream, so peers can respond. */
  | { readonly kind: "awaiting response"; readonly id: string; readonly since: number; readonly until: number }
  | { readonly kind: "comparing"; readonly comparing: Comparing }
  /**
   * Only the responding node has these rows. The comparison is repeated when all of them have changed, or at `until`.
   */
  | { readonly kind: "unresolved"; readonly question: OpenQuestion; readonly rows: string[]; readonly until: number }
  /** The final range has been sent and must be read back. */
  | { readonly kind: "sent"; readonly epoch: number | undefined };

/** Compares local rows with one response and yields the keys to publish. */
class Comparing {
  /** The rows in the response that the local scan has not found, by serialized key. */
  private readonly missing = new Map<string, { readonly key: readonly SqlValue[]; readonly digest: bigint }>();
  private readonly differing: (readonly SqlValue[])[] = [];
  private readonly wanted: ReadonlySet<number>;
  private isRead = false;
  private rangeRows = FIRST_RANGE_ROWS;

  constructor(
    readonly question: OpenQuestion,
    readonly answer: Answer,
    tables: readonly TableChanges[],
    private readonly buckets: number,
    private readonly reader: RowSource,
    private readonly place: RowPlace,
    private readonly isEmptied: boolean,
  ) {
    this.wanted = new Set(answer.buckets);
    for (const { values, stamp } of tables.flatMap(({ changes }) => changes)) {
      this.missing.set(rowName(values, place.collations), { key: values, digest: stamp });
    }
  }

  /**
   * Scans more rows and returns undefined until the scan is complete. After that, each call returns the keys for the
   * next range, or an empty array if none remain.
   */
  step(): readonly (readonly SqlValue[])[] | undefined {
    if (!this.isRead) {
      this.isRead = this.wanted.size === 0 || this.read();
      if (!this.isRead) return undefined;
      for (const [name, { key, digest }] of this.missing) {
        // A response that is not authoritative may include rows that the peer wrote without triggers. Only its parked
        // rows are known to come from the stream, so only those are deleted. An emptied table deletes nothing.
        if (this.isEmptied || !this.answer.isSure && digest !== WAITS) continue;
        this.differing.push(key);
        this.missing.delete(name);
      }
    }
    return this.differing.splice(0, this.rangeRows);
  }

  /** Adapts the size of the next range to the row count and uncompressed size of the last one. */
  made(rows: number, bytes: number): void {
    const fitting = Math.floor(rows * RANGE_BYTES / (bytes + 1));
    this.rangeRows = Math.max(1, Math.min(fitting, 2 * rows, RANGE_ROWS));
  }

  get isOver(): boolean {
    return this.isRead && this.differing.length === 0;
  }

  /** The serialized keys of the rows that only the responding node has. */
  get left(): string[] {
    return [...this.missing.keys()];
  }

  /**
   * True if rows that only the responding node has were not deleted. That node publishes them if it has a gap of its
   * own. If the local table was recreated empty, an operator must decide.
   */
  get isOpen(): boolean {
    return this.missing.size > 0;
  }

  /** Compares the next local rows with the response. Returns true at the end of the table. */
  private read(): boolean {
    const { keyOf, valuesOf, collations, isHere } = this.place;
    const rows = this.reader.next(STEP_ROWS);
    for (const row of rows) {
      const key = keyOf(row);
      if (!this.wanted.has(bucketOf(key, collations, this.buckets)) || !isHere(key)) continue;
      const name = rowName(key, collations);
      if (this.missing.get(name)?.digest !== rowDigest(valuesOf(row))) this.differing.push(key);
      this.missing.delete(name);
    }
    return rows.length === 0;
  }
}

/** The state machine that repairs one table's capture gap on one shard. */
export class GapFiller {
  private state: State = { kind: "idle", after: 0 };
  private tries = 0;
  /** True if every node has a gap, so that no response can be authoritative. */
  private isForAll = false;
  private buckets = 1;
  /** The first bucket of the next request. Earlier buckets have already been compared. */
  private from = 0;
  /** True if any bucket compared in this attempt had unresolved rows. */
  private isOpen = false;
  /** True if the table was recreated empty while another node still has rows in it. */
  isUndecided = false;

  constructor(readonly gap: Gap, private readonly node: Surroundings) {}

  /** Starts comparing rows if the response belongs to the outstanding request. */
  answered(answer: Answer, frame: Uint8Array): void {
    if ((this.state.kind !== "requested" && this.state.kind !== "awaiting response") || this.state.id !== answer.id) {
      return;
    }
    const { shard, table } = this.gap;
    const question = this.node.question(shard, answer.id);
    const shape = this.node.shapeOf(table);
    if (question === undefined || shape === undefined) return this.pause();
    const { reader, place } = this.compared(shape);
    const comparing = new Comparing(
      question,
      answer,
      decodeFrame(frame),
      this.buckets,
      reader,
      place,
      this.gap.isEmptied,
    );
    this.state = { kind: "comparing", comparing };
  }

  /**
   * Repeats an unresolved comparison. Call this when another node has repaired the table, which it may also have
   * emptied.
   */
  reconsider(): void {
    if (this.state.kind === "unresolved") this.state = { kind: "idle", after: 0 };
  }

  /** Performs one unit of work. Returns the time until the next call is due, in milliseconds. */
  step(now: number): number {
    const { state, node, gap } = this;
    if (state.kind === "requested" || state.kind === "sent") {
      if (state.epoch !== node.epoch(gap.shard)) this.pause();
      else if (state.kind === "requested" && node.question(gap.shard, state.id) !== undefined) {
        this.state = { kind: "awaiting response", id: state.id, since: now, until: now + state.patience };
      }
      return LOOK_MS;
    }
    if (state.kind === "awaiting response") {
      const isLate = now >= state.since + SURE_MS;
      if (isLate && !this.isForAll && node.isAskedByOthers(gap.shard, gap.table)) {
        this.isForAll = true;
        this.state = { kind: "idle", after: 0 };
      } else if (now >= state.until) this.pause(0);
      return Math.max(0, Math.min(isLate ? ALONE_MS : SURE_MS, state.until - now));
    }
    if (state.kind === "unresolved") {
      if (now < state.until && this.isLeft(state)) return state.until === Infinity ? ALONE_MS : LOOK_MS;
      this.state = { kind: "idle", after: 0 };
      return 0;
    }
    const shape = node.shapeOf(gap.table);
    // Send nothing while the table is parked or entries from before the end of the gap are unsent.
    if (shape === undefined || !node.hasSent(gap.shard, gap.table, gap.logged)) return LOOK_MS;
    if (state.kind === "idle") {
      if (now < state.after) return state.after - now;
      // Keep the gap open, because a node may still join with the table's old contents.
      if (node.others(gap.shard).length === 0) return ALONE_MS;
      const { reader, place } = this.compared(shape);
      this.state = { kind: "reading", digests: new BucketDigests(reader, place), since: now };
    } else if (state.kind === "reading") {
      if (state.digests.step()) this.ask(shape, state.digests, ANSWER_TIMES * (now - state.since));
    } else this.bring(shape, state.comparing);
    return 0;
  }

  /**
   * Returns true while some of the rows have not changed since the request. Changes are not tracked for a closed
   * request, so this then returns false to force a new one.
   */
  private isLeft({ question, rows }: Extract<State, { kind: "unresolved" }>): boolean {
    if (this.node.question(this.gap.shard, question.id) === undefined) return false;
    while (rows.length > 0 && this.node.isSpoken(question, rows.at(-1)!)) rows.pop();
    return rows.length > 0;
  }

  /**
   * Schedules a new attempt from the first bucket, with exponential backoff by default.
   * @param unresolved Rows that another node may publish. The wait ends early once all of them have changed.
   */
  private pause(
    ms = Math.min(ASK_AGAIN_LIMIT_MS, this.patience) - ASK_AGAIN_MS,
    left?: { readonly question: OpenQuestion; readonly rows: string[] },
  ): void {
    this.tries++;
    const after = this.node.now() + ms;
    this.state = left && left.rows.length > 0 ? { kind: "unresolved", ...left, until: after } : { kind: "idle", after };
    [this.from, this.isOpen] = [0, false];
  }

  private get patience(): number {
    return Math.min(PATIENCE_LIMIT_MS, ASK_AGAIN_MS * 2 ** this.tries);
  }

  private compared(shape: TableShape): { reader: RowSource; place: RowPlace } {
    const { table } = this.node.tableOf(shape)!;
    const { shard } = this.gap;
    const place: RowPlace = {
      keyOf: (row: readonly SqlValue[]) => table.keyIndexes.map((column) => row[column]!),
      valuesOf: (row: readonly SqlValue[]) => [...row],
      collations: table.collations,
      isHere: (key: readonly SqlValue[]) => this.node.shardOf(table.name, key) === shard,
    };
    return { reader: this.node.reader(table), place };
  }

  private ask(shape: TableShape, digests: BucketDigests, patience: number): void {
    if (this.from === 0) digests.fold();
    else digests.foldTo(this.buckets);
    this.buckets = digests.buckets;
    const { table, columns, key, fingerprint, affinities } = shape;
    const id = this.node.newId();
    const head = {
      id,
      gap: this.gap.id,
      shape: { table, columns, key, fingerprint, affinities },
      formerly: this.node.formerNames(table),
      buckets: digests.buckets,
      from: this.from,
      isForAll: this.isForAll || this.tries >= SURE_TRIES,
    };
    const frame = pack(head, writeDigests(digests.sums.subarray(this.from)));
    this.node.send(this.gap.shard, { kind: "question", frame, base: 0 });
    const epoch = this.node.epoch(this.gap.shard);
    this.state = { kind: "requested", id, epoch, patience: Math.max(this.patience, patience) };
  }

  /** Advances the comparison, publishes the next range if there is one, and selects the next state. */
  private bring(shape: TableShape, comparing: Comparing): void {
    const keys = comparing.step();
    if (keys === undefined) return;
    const { question, answer } = comparing;
    const isWhole = comparing.isOver && answer.until >= this.buckets;
    this.isOpen ||= comparing.isOver && comparing.isOpen;
    const isLast = isWhole && !this.isOpen;
    if (comparing.isOver) this.isUndecided = this.gap.isEmptied && comparing.isOpen;
    const head: Range = { id: answer.id, gap: this.gap.id, isLast };
    const changes = this.changesOf(shape, question, keys);
    if (changes.length > 0 || isLast) {
      const frame = encodeFrame([{ ...shape, changes }]);
      comparing.made(changes.length, unpackedSize(frame));
      this.node.send(this.gap.shard, { kind: "range", frame: pack(head, frame), base: question.sequence });
    }
    if (isLast) this.state = { kind: "sent", epoch: this.node.epoch(this.gap.shard) };
    else if (comparing.isOver && this.isUndecided) {
      this.state = { kind: "unresolved", question, rows: comparing.left, until: Infinity };
    } else if (isWhole) this.pause(undefined, { question, rows: comparing.left });
    else if (comparing.isOver) {
      this.from = answer.until;
      this.state = { kind: "idle", after: 0 };
    }
  }

  /**
   * Builds the changes for a range. Rows that are pending or have changed since the request are skipped, because that
   * change carries the whole row.
   */
  private changesOf(shape: TableShape, question: OpenQuestion, keys: readonly (readonly SqlValue[])[]): Change[] {
    const { collations } = this.node.tableOf(shape)!.table;
    const rows = this.node.rowsOf(this.gap.table, keys);
    return keys.flatMap((key, place): Change[] => {
      const row = rows[place];
      if (row === "pending" || this.node.isSpoken(question, rowName(key, collations))) return [];
      if (row === undefined) return [{ op: OP_DELETE, seq: 0, stamp: 0n, values: key }];
      return [{ op: OP_UPDATE, seq: 0, stamp: 0n, values: row }];
    });
  }
}
