/** Answers nodes that ask what the stream says of a table: with the rows of the buckets in which they differ from here. */
import { originOf } from "../../sqlite/metadata/capture_gaps.ts";
import type { OpenQuestion } from "../../sqlite/metadata/repair_requests.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { type Change, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import { type Answer, pack, type Question, WAITS } from "../../wire/gap_repair_codec.ts";
import { encodeFrame } from "../../wire/message_codec.ts";
import { rowDigest } from "../../wire/row_digest.ts";
import { rowName } from "../../wire/row_key.ts";
import { BucketDigests, bucketOf, type RowPlace, STEP_ROWS } from "./bucket_digests.ts";
import type { KnownTable, RowSource, Surroundings } from "./context.ts";

/**
 * An answer has about as many rows at most, or such a part of a table where that is more; the rest is asked for again, and both
 * nodes read the whole table each time
 */
const ANSWER_ROWS = 20_000;
const ANSWER_PART = 1 / 8;
/** Nodes answer one after the other, the others only if the first doesn't, ms */
const TURN_MS = 150;
const TURNS = 4;
/**
 * A copy of a database that was made while a table had a gap has the same rows. It answers only if all other nodes are such
 * copies, or after so many questions, which takes six minutes: those that were away for longer may lack some rows then
 */
const COPY_TRIES = 8;
/** A question that can't be answered yet, since the table differs or has a gap here too, is looked after this often, ms */
const UNFIT_MS = 1_000;

/** A question, and the digests that came with it. */
export interface Asked {
  readonly question: OpenQuestion;
  readonly content: Question;
  readonly digests: BigUint64Array;
}

type Step = "more" | "done" | "waiting";

/** One answer on its way. */
class Answering {
  private readonly digests: BucketDigests;
  private readonly place: RowPlace;
  private reader: RowSource;
  private buckets: readonly number[] | undefined;
  private until = 0;
  private readonly rows: Change[] = [];
  private sent: number | undefined;
  /** keys of rows that changes write which wait here */
  private readonly unwritten: readonly (readonly SqlValue[])[];

  constructor(
    private readonly asked: Asked,
    private readonly node: Surroundings,
    { table, columns, waiting }: KnownTable,
    private readonly isSure: boolean,
  ) {
    const { shape } = asked.content;
    const { shard } = asked.question;
    const isOfShard = (key: readonly SqlValue[]) => node.shardOf(table.name, key) === shard;
    this.unwritten = [...waiting.values()].flatMap(({ key, isDeleted }) => isDeleted || !isOfShard(key) ? [] : [key]);
    this.reader = node.reader(table);
    this.place = {
      keyOf: (row) => shape.key.map((column) => row[columns[column]!]!),
      valuesOf: (row) => columns.map((column) => row[column]!),
      collations: table.collations,
      isHere: (key) => isOfShard(key) && (waiting.size === 0 || !waiting.has(rowName(key, table.collations))),
    };
    this.digests = new BucketDigests(this.reader, this.place);
  }

  step(): Step {
    const { question, content } = this.asked;
    if (this.buckets === undefined) {
      if (!this.digests.step()) return "more";
      for (const key of this.unwritten) this.digests.add(key, WAITS);
      this.digests.foldTo(content.buckets);
      this.choose();
      this.reader = this.node.reader(this.reader.table);
      return "more";
    }
    if (this.sent === undefined) {
      if (this.buckets.length > 0 && !this.collect(new Set(this.buckets))) return "more";
      this.sent = this.node.newest(question.table);
    }
    // what was written while it was read is in front of the answer
    if (!this.node.hasSent(question.shard, question.table, this.sent)) return "waiting";
    const head: Answer = { id: content.id, buckets: this.buckets, until: this.until, isSure: this.isSure };
    const frame = encodeFrame([{ ...content.shape, changes: this.rows }]);
    this.node.send(question.shard, { kind: "answer", frame: pack(head, frame), base: question.sequence });
    return "done";
  }

  private choose(): void {
    const { from, buckets } = this.asked.content;
    const most = Math.max(ANSWER_ROWS, ANSWER_PART * this.digests.count);
    const differing: number[] = [];
    let [rows, at] = [0, from];
    for (; at < buckets && rows < most; at++) {
      if (this.digests.sums[at] === this.asked.digests[at - from]) continue;
      differing.push(at);
      rows += this.digests.rows[at]!;
    }
    [this.buckets, this.until] = [differing, at];
  }

  /** @returns whether that was all */
  private collect(wanted: ReadonlySet<number>): boolean {
    const { keyOf, valuesOf, collations, isHere } = this.place;
    const rows = this.reader.next(STEP_ROWS);
    for (const row of rows) {
      const key = keyOf(row);
      if (!wanted.has(bucketOf(key, collations, this.asked.content.buckets)) || !isHere(key)) continue;
      this.rows.push({ op: OP_DELETE, seq: 0, stamp: rowDigest(valuesOf(row)), values: key });
    }
    if (rows.length > 0) return false;
    for (const key of this.unwritten) {
      if (!wanted.has(bucketOf(key, collations, this.asked.content.buckets))) continue;
      this.rows.push({ op: OP_DELETE, seq: 0, stamp: WAITS, values: key });
    }
    return true;
  }
}

export class Answers {
  private readonly asked = new Map<string, Asked & { readonly after: number }>();
  /** by shard and a gap that this node has, too, how often each of the others asked about it */
  private readonly alike = new Map<string, Map<string, number>>();
  /** when to look for one that can be answered */
  private lookAfter = 0;
  private answering: { readonly id: string; readonly shard: number; readonly answer: Answering } | undefined;

  constructor(private readonly node: Surroundings, private readonly random: () => number) {}

  /** The schema changed: what is under way begins anew. */
  restart(): void {
    this.answering = undefined;
    this.lookAfter = 0;
  }

  ask(asked: Asked): void {
    if (asked.question.origin === this.node.nodeId) return;
    const after = this.node.now() + TURN_MS * Math.floor(this.random() * TURNS);
    this.asked.set(asked.content.id, { ...asked, after });
    this.lookAfter = Math.min(this.lookAfter, after);
    const { question: { shard, origin }, content } = asked;
    const gap = originOf(content.gap);
    if (!this.node.gaps().some((own) => originOf(own.id) === gap)) return;
    const place = `${shard} ${gap}`;
    const times = this.alike.get(place) ?? new Map<string, number>();
    this.alike.set(place, times.set(origin, (times.get(origin) ?? 0) + 1));
  }

  /** Somebody has answered. */
  answered(id: string): void {
    this.asked.delete(id);
    if (this.answering?.id === id) this.answering = undefined;
  }

  /** Goes on with an answer. @returns how long there is nothing to do, ms */
  step(now: number): number {
    // who asked may have asked again meanwhile
    if (this.answering && this.node.question(this.answering.shard, this.answering.id) === undefined) this.restart();
    if (this.answering === undefined) {
      if (now < this.lookAfter) return this.lookAfter - now;
      this.answering = this.next(now);
    }
    if (this.answering === undefined) {
      const left = [...this.asked.values()].map(({ after }) => after > now ? after - now : UNFIT_MS);
      this.lookAfter = now + Math.min(Infinity, ...left);
      return this.lookAfter - now;
    }
    const step = this.answering.answer.step();
    if (step === "done") this.answered(this.answering.id);
    return step === "waiting" ? TURN_MS : 0;
  }

  /** Was neither this database a copy of the other one, nor that one of this, when they had the gap already? */
  private isWitness({ question: { shard, origin }, content }: Asked, own: string): boolean {
    const gap = originOf(content.gap);
    if (gap !== originOf(own)) return true;
    const times = this.alike.get(`${shard} ${gap}`);
    return (times?.get(origin) ?? 0) >= COPY_TRIES || this.node.others(shard).every((other) => times?.has(other));
  }

  private next(now: number): Answers["answering"] {
    for (const [id, asked] of this.asked) {
      const { content } = asked;
      // its table may have another name by now
      const question = this.node.question(asked.question.shard, id);
      if (question === undefined) this.asked.delete(id);
      if (question === undefined || now < asked.after) continue;
      const known = this.node.knownTable(content.shape);
      // who asks about a table that has another name by now lacks what was said under that: its rows would win over newer ones
      if (known === undefined || fold(known.table.name) !== fold(content.shape.table)) continue;
      // who owes a range for the table does not know what the stream says of it
      const own = this.node.gaps().find((gap) => gap.table === question.table && gap.shard === question.shard);
      const isSure = own === undefined;
      // rows that wait, and may displace others, were perhaps mended by a rebuild: nobody knows what becomes of them then
      const isForAll = content.isForAll && (known.waiting.size === 0 || known.table.uniques.length === 0);
      if (isSure || isForAll && this.isWitness(asked, own.id)) {
        return { id, shard: question.shard, answer: new Answering({ ...asked, question }, this.node, known, isSure) };
      }
    }
    return undefined;
  }
}
