/** Responds to other nodes' repair requests with the keys and digests of the rows in the buckets that differ. */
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
 * A response ends after about this many rows, or this fraction of the table if that is larger. The remainder needs
 * another request, for which both nodes scan the whole table again.
 */
const ANSWER_ROWS = 20_000;
const ANSWER_PART = 1 / 8;
/** Each node delays its response by a random number of slots, so that usually only one node responds. */
const TURN_MS = 150;
const TURNS = 4;
/**
 * A clone made during a capture gap has the same uncaptured rows as its source. It responds only if all other nodes are
 * such clones, or after this many requests (six minutes). Nodes that were offline for longer may then lack rows.
 */
const COPY_TRIES = 8;
/** The polling interval for a request that cannot be served yet, because the local table differs or also has a gap. */
const UNFIT_MS = 1_000;

/** An open repair request, with its decoded header and bucket digests. */
export interface Asked {
  readonly question: OpenQuestion;
  readonly content: Question;
  readonly digests: BigUint64Array;
}

type Step = "more" | "done" | "waiting";

/**
 * Builds one response in two table scans: the first sums the buckets, and the second lists the rows of those that
 * differ.
 */
class Answering {
  private readonly digests: BucketDigests;
  private readonly place: RowPlace;
  private reader: RowSource;
  private buckets: readonly number[] | undefined;
  private until = 0;
  private readonly rows: Change[] = [];
  /** The newest change log entry when the scans ended, or undefined until then. */
  private sent: number | undefined;
  /** The keys of the rows that have a parked upsert on this node. */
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
    // Writes made during the scans must precede the response in the stream.
    if (!this.node.hasSent(question.shard, question.table, this.sent)) return "waiting";
    const head: Answer = { id: content.id, buckets: this.buckets, until: this.until, isSure: this.isSure };
    const frame = encodeFrame([{ ...content.shape, changes: this.rows }]);
    this.node.send(question.shard, { kind: "answer", frame: pack(head, frame), base: question.sequence });
    return "done";
  }

  /** Selects the buckets whose sums differ from the request's, up to the response size limit. */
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

  /** Collects the next rows of the selected buckets. Returns true at the end of the table. */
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

/** Tracks other nodes' repair requests and responds to one at a time. */
export class Answers {
  private readonly asked = new Map<string, Asked & { readonly after: number }>();
  /** Counts each peer's requests for a gap that this node shares, keyed by shard and original gap ID. */
  private readonly alike = new Map<string, Map<string, number>>();
  /** The earliest time to search for a request that can be served. */
  private lookAfter = 0;
  private answering: { readonly id: string; readonly shard: number; readonly answer: Answering } | undefined;

  constructor(private readonly node: Surroundings, private readonly random: () => number) {}

  /** Discards the response in progress, for example after a schema change. */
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

  /** Drops a request to which any node has responded. */
  answered(id: string): void {
    this.asked.delete(id);
    if (this.answering?.id === id) this.answering = undefined;
  }

  /** Performs one unit of work. Returns the time until the next call is due, in milliseconds. */
  step(now: number): number {
    // A newer request from the same node may have replaced this one.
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

  /**
   * Decides whether this node may respond despite its own gap. If the gaps have the same origin, one database is a
   * clone of the other, and the limits described at CLONE_MIN_REQUESTS apply.
   */
  private isWitness({ question: { shard, origin }, content }: Asked, own: string): boolean {
    const gap = originOf(content.gap);
    if (gap !== originOf(own)) return true;
    const times = this.alike.get(`${shard} ${gap}`);
    return (times?.get(origin) ?? 0) >= COPY_TRIES || this.node.others(shard).every((other) => times?.has(other));
  }

  /** Starts a response to the first request that is due and that this node can serve. */
  private next(now: number): Answers["answering"] {
    for (const [id, asked] of this.asked) {
      const { content } = asked;
      // Reload the request, because its table may have been renamed.
      const question = this.node.question(asked.question.shard, id);
      if (question === undefined) this.asked.delete(id);
      if (question === undefined || now < asked.after) continue;
      const known = this.node.knownTable(content.shape);
      // If this node has already renamed the table, the requester lacks the changes made under the new name. Its rows
      // would overwrite newer ones, so wait for it to rename the table too.
      if (known === undefined || fold(known.table.name) !== fold(content.shape.table)) continue;
      // A node with its own gap cannot tell which of its rows came from the stream.
      const own = this.node.gaps().find((gap) => gap.table === question.table && gap.shard === question.shard);
      const isSure = own === undefined;
      // With UNIQUE constraints, the outcome for parked rows is unknown: they may displace other rows, or a rebuild may
      // have corrected them.
      const isForAll = content.isForAll && (known.waiting.size === 0 || known.table.uniques.length === 0);
      if (isSure || isForAll && this.isWitness(asked, own.id)) {
        return { id, shard: question.shard, answer: new Answering({ ...asked, question }, this.node, known, isSure) };
      }
    }
    return undefined;
  }
}
