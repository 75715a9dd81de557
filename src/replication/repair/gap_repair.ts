/**
 * Brings what no trigger saw: asks what the stream says of a table, as of the question, and sends the rows that differ. They go
 * behind all that was captured, and every node lays them under what others have said since the question.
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

/** A question without an answer is asked again after this, and then after twice as long each time, ms */
const ASK_AGAIN_MS = 3_000;
/** An answer may take so many times as long as it took to read the table here */
const ANSWER_TIMES = 4;
/** Whoever comes later finds the question in the stream: it need not be asked often */
const PATIENCE_LIMIT_MS = 600_000;
/** What another node has to settle first is looked after this often at least, ms */
const ASK_AGAIN_LIMIT_MS = 60_000;
/** After so many, nodes that don't know for sure may answer, too; and after this time where no node can know, ms */
const SURE_TRIES = 3;
const SURE_MS = 1_000;
/** What waits for something else is looked after this often, ms */
const LOOK_MS = 100;
/** A node that is alone looks for others this often, ms */
const ALONE_MS = 1_000;
/** Rows of one message at first, and at most; and about so many bytes: each takes the lock of every node once */
const FIRST_RANGE_ROWS = 20;
const RANGE_ROWS = 500;
const RANGE_BYTES = 512 * 1024;

type State =
  | { readonly kind: "idle"; readonly after: number }
  | { readonly kind: "reading"; readonly digests: BucketDigests; readonly since: number }
  | { readonly kind: "asked"; readonly id: string; readonly epoch: number | undefined; readonly patience: number }
  /** the question came back: an answer may come */
  | { readonly kind: "heard"; readonly id: string; readonly since: number; readonly until: number }
  | { readonly kind: "comparing"; readonly comparing: Comparing }
  /** another node has rows that are not here: it is asked again when all of these were spoken of, or after some time */
  | { readonly kind: "left"; readonly question: OpenQuestion; readonly rows: string[]; readonly until: number }
  /** the last message is sent, and must come back */
  | { readonly kind: "sent"; readonly epoch: number | undefined };

/** The rows here beside those of an answer. */
class Comparing {
  /** rows of the answer that were not met here */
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

  /** Reads on. @returns keys of rows that differ, once all was read; none when nothing is left */
  step(): readonly (readonly SqlValue[])[] | undefined {
    if (!this.isRead) {
      this.isRead = this.wanted.size === 0 || this.read();
      if (!this.isRead) return undefined;
      for (const [name, { key, digest }] of this.missing) {
        // whoever is not sure may lack what another node wrote without triggers, but knows what the stream says
        if (this.isEmptied || !this.answer.isSure && digest !== WAITS) continue;
        this.differing.push(key);
        this.missing.delete(name);
      }
    }
    return this.differing.splice(0, this.rangeRows);
  }

  /** A range was made. @param bytes of its rows */
  made(rows: number, bytes: number): void {
    const fitting = Math.floor(rows * RANGE_BYTES / (bytes + 1));
    this.rangeRows = Math.max(1, Math.min(fitting, 2 * rows, RANGE_ROWS));
  }

  get isOver(): boolean {
    return this.isRead && this.differing.length === 0;
  }

  /** Names of rows that only the other node has. */
  get left(): string[] {
    return [...this.missing.keys()];
  }

  /** Rows that only the other node has, which is not sure, are brought by that one. A table is not emptied everywhere unasked. */
  get isOpen(): boolean {
    return this.missing.size > 0;
  }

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

export class GapFiller {
  private state: State = { kind: "idle", after: 0 };
  private tries = 0;
  /** nobody knows for sure what the stream says */
  private isForAll = false;
  private buckets = 1;
  /** buckets in front of it are settled */
  private from = 0;
  /** some rows that another node has in them were left as they are */
  private isOpen = false;
  /** the table came back empty, and another node has rows in it */
  isUndecided = false;

  constructor(readonly gap: Gap, private readonly node: Surroundings) {}

  answered(answer: Answer, frame: Uint8Array): void {
    if ((this.state.kind !== "asked" && this.state.kind !== "heard") || this.state.id !== answer.id) return;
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

  /** Another node has settled a gap of the table: it may have come back empty there, too. */
  reconsider(): void {
    if (this.state.kind === "left") this.state = { kind: "idle", after: 0 };
  }

  /** @returns how long there is nothing to do, ms */
  step(now: number): number {
    const { state, node, gap } = this;
    if (state.kind === "asked" || state.kind === "sent") {
      if (state.epoch !== node.epoch(gap.shard)) this.pause();
      else if (state.kind === "asked" && node.question(gap.shard, state.id) !== undefined) {
        this.state = { kind: "heard", id: state.id, since: now, until: now + state.patience };
      }
      return LOOK_MS;
    }
    if (state.kind === "heard") {
      const isLate = now >= state.since + SURE_MS;
      if (isLate && !this.isForAll && node.isAskedByOthers(gap.shard, gap.table)) {
        this.isForAll = true;
        this.state = { kind: "idle", after: 0 };
      } else if (now >= state.until) this.pause(0);
      return Math.max(0, Math.min(isLate ? ALONE_MS : SURE_MS, state.until - now));
    }
    if (state.kind === "left") {
      if (now < state.until && this.isLeft(state)) return state.until === Infinity ? ALONE_MS : LOOK_MS;
      this.state = { kind: "idle", after: 0 };
      return 0;
    }
    const shape = node.shapeOf(gap.table);
    // nothing is brought while something of the table waits here
    if (shape === undefined || !node.hasSent(gap.shard, gap.table, gap.logged)) return LOOK_MS;
    if (state.kind === "idle") {
      if (now < state.after) return state.after - now;
      // whoever was never heard of may come yet, with the table as it was
      if (node.others(gap.shard).length === 0) return ALONE_MS;
      const { reader, place } = this.compared(shape);
      this.state = { kind: "reading", digests: new BucketDigests(reader, place), since: now };
    } else if (state.kind === "reading") {
      if (state.digests.step()) this.ask(shape, state.digests, ANSWER_TIMES * (now - state.since));
    } else this.bring(shape, state.comparing);
    return 0;
  }

  /** Has nobody decided yet what becomes of some rows? A question that was closed hears of no decision: it is asked again. */
  private isLeft({ question, rows }: Extract<State, { kind: "left" }>): boolean {
    if (this.node.question(this.gap.shard, question.id) === undefined) return false;
    while (rows.length > 0 && this.node.isSpoken(question, rows.at(-1)!)) rows.pop();
    return rows.length > 0;
  }

  /** Asks again, later each time. @param left what another node may bring before that */
  private pause(
    ms = Math.min(ASK_AGAIN_LIMIT_MS, this.patience) - ASK_AGAIN_MS,
    left?: { readonly question: OpenQuestion; readonly rows: string[] },
  ): void {
    this.tries++;
    const after = this.node.now() + ms;
    this.state = left && left.rows.length > 0 ? { kind: "left", ...left, until: after } : { kind: "idle", after };
    [this.from, this.isOpen] = [0, false];
  }

  private get patience(): number {
    return Math.min(PATIENCE_LIMIT_MS, ASK_AGAIN_MS * 2 ** this.tries);
  }

  private compared(shape: TableShape): { reader: RowSource; place: RowPlace } {
    const { table } = this.node.tableOf(shape)!;
    const { shard } = this.gap;
    const place = {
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
    this.state = { kind: "asked", id, epoch, patience: Math.max(this.patience, patience) };
  }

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
      this.state = { kind: "left", question, rows: comparing.left, until: Infinity };
    } else if (isWhole) this.pause(undefined, { question, rows: comparing.left });
    else if (comparing.isOver) {
      this.from = answer.until;
      this.state = { kind: "idle", after: 0 };
    }
  }

  /** What was written since the question has an entry that says the whole row. */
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
