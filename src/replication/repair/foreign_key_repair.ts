/**
 * Two nodes have inserted the same record, each under an id of its own, and one of the two rows was displaced by a UNIQUE value.
 * What refers to it refers to the other one from then on: Marmot sends those rows as if no trigger had seen them, in a range, which
 * every node lays under what anybody has said of them meanwhile. So nothing that an application writes is undone, and what was left
 * out is looked at again.
 *
 * A node that has noted such a conflict does it. The others look much later: that one may be gone.
 */
import type { ComparedNode, NodeParts } from "./engine_context.ts";
import type { Database } from "../../core/database_interface.ts";
import type { Problems } from "../../core/problems.ts";
import { type Mend, SameRecords } from "./duplicate_rows.ts";
import { endOfOldNotes, readDisplaced } from "../../sqlite/metadata/conflicts.ts";
import type { OpenQuestion } from "../../sqlite/metadata/repair_requests.ts";
import type { Between } from "./context.ts";
import type { Change } from "../../wire/change.ts";
import { NO_GAP, OF_NO_GAP, pack, type Question, type Range } from "../../wire/gap_repair_codec.ts";
import { encodeFrame } from "../../wire/message_codec.ts";
import { rowName } from "../../wire/row_key.ts";

/** Rows of other nodes that refer to a displaced one may still be on their way: when they are looked for, ms after it was noted */
const LOOKS_MS = [0, 300, 1_000, 3_000, 10_000, 60_000, 300_000];
/** … and by nodes that have only heard of it */
const LOOKS_OF_OTHERS_MS = [30_000, 300_000];
/** At the start, conflicts that are so much older than the newest change are not looked at, ms */
const OLDEST_MS = 600_000;
/** Where all rows are being written, or are pending, ms */
const BUSY_MS = 1_000;
/** After a look that leads to nothing there is none for so many times as long as it took: conflicts may come all the time */
const REST = 10;
/** How often it is looked whether a message came back, ms */
const WAIT_MS = 20;

type State =
  | { readonly kind: "idle" }
  | {
    readonly kind: "asked" | "sent";
    readonly id: string;
    readonly table: string;
    readonly shard: number;
    readonly epoch: number | undefined;
  };

export class References {
  private readonly records: SameRecords;
  private state: State = { kind: "idle" };
  /** of applier.notes, when conflicts were read last */
  private displacedBefore = -1;
  /** when to look for rows that refer to what is gone */
  private looks: readonly number[] = [];
  private notBefore = -Infinity;
  private turn = 0;
  /** from where on conflicts are looked at, and up to where they were read */
  private lookedFrom: number;
  private readTo: number;

  /** @param isWanted may the rows be changed? Nodes of version 0.1 don't know ranges */
  constructor(
    private readonly db: Database,
    private readonly node: NodeParts,
    private readonly compared: ComparedNode,
    private readonly problems: Problems,
    private readonly isWanted: () => boolean,
  ) {
    const told = new Set<string>();
    this.records = new SameRecords(db, node, compared, (table) => {
      if (!told.has(table)) problems.recordEvent("foreignKeyUnrepaired", { table });
      told.add(table);
    });
    // later ones may be about changes of long ago: whoever made them, or this node, was away
    this.lookedFrom = this.readTo = endOfOldNotes(db, Math.trunc(node.applier.cursor(0).time) - OLDEST_MS);
  }

  /** The schema changed. */
  restart(): void {
    this.state = { kind: "idle" };
    this.records.forget();
    this.displacedBefore = -1;
    this.readTo = this.lookedFrom;
  }

  /** Does no row refer to what is gone, as far as this node knows? */
  get areWhole(): boolean {
    const isKnown = this.displacedBefore === this.node.applier.notes.displaced;
    return !this.isWanted() || (this.state.kind === "idle" && isKnown && this.findWork() === undefined);
  }

  /** @returns how long there is nothing to do, ms */
  step(now: number, between: Between): number {
    if (!this.isWanted()) return Infinity;
    const { state, compared } = this;
    if (state.kind === "idle") return this.begin(now);
    const question = compared.question(state.shard, state.id);
    const isLost = state.epoch !== compared.epoch(state.shard);
    if (state.kind === "asked") {
      if (question !== undefined) return this.bring(question, between);
      if (isLost) this.state = { kind: "idle" };
    } else if (question === undefined) {
      this.state = { kind: "idle" };
      return 0;
    } else if (isLost) this.state = { ...state, kind: "asked" };
    return WAIT_MS;
  }

  private begin(now: number): number {
    if (this.node.applier.notes.displaced !== this.displacedBefore) this.readConflicts(now);
    const forgotten = this.forgottenQuestion();
    if (forgotten !== undefined) {
      if (this.compared.hasSent(forgotten.shard, forgotten.table, 0)) this.send(forgotten, []);
      return WAIT_MS;
    }
    const [next] = this.looks;
    if (next === undefined) return Infinity;
    const after = Math.max(next, this.notBefore);
    if (now < after) return after - now;
    const work = this.findWork();
    const rested = now + REST * (this.compared.now() - now);
    if (work === undefined) {
      this.notBefore = rested;
      this.looks = this.looks.filter((look) => look > now);
      if (this.looks.length === 0) {
        this.records.forget();
        this.lookedFrom = this.readTo;
      }
      return 0;
    }
    const { table, shard } = work;
    const shape = this.compared.shapeOf(table);
    if (shape === undefined || !this.compared.hasSent(shard, table, 0)) {
      // the broker may be away for hours
      this.notBefore = rested;
      return WAIT_MS;
    }
    const id = OF_NO_GAP + this.compared.newId();
    // nothing is asked: from here on, nodes keep what is said of the table's rows
    const head: Question = {
      id,
      gap: NO_GAP,
      shape,
      formerly: this.compared.formerNames(shape.table),
      buckets: 1,
      from: 1,
      isForAll: false,
    };
    this.compared.send(shard, { kind: "question", frame: pack(head, new Uint8Array(0)), base: 0 });
    this.state = { kind: "asked", id, table, shard, epoch: this.compared.epoch(shard) };
    return WAIT_MS;
  }

  private readConflicts(now: number): void {
    const { applier, installed: { nodeId } } = this.node;
    this.displacedBefore = applier.notes.displaced;
    const { conflicts, end } = readDisplaced(this.db, this.readTo);
    this.readTo = end;
    const { ours = [], others = [] } = Object.groupBy(
      conflicts,
      ({ winnerNode }) => winnerNode === nodeId ? "ours" : "others",
    );
    const looks = this.records.learn(ours) ? LOOKS_MS : [];
    const later = this.records.learn(others) ? LOOKS_OF_OTHERS_MS : [];
    // a look is for all conflicts of about one time
    const coming = [...looks, ...later].map((after) => {
      const step = 1 + after / 10;
      return step * Math.ceil((now + after) / step);
    });
    if (coming.length > 0) this.looks = [...new Set([...this.looks, ...coming])].sort((a, b) => a - b);
  }

  /** One that a process of before has asked, or that was on its way when the schema changed or the publisher began anew. */
  private forgottenQuestion(): OpenQuestion | undefined {
    const { node: { publishers, installed: { nodeId }, applier: { comparisons } }, compared } = this;
    const open = [...publishers.keys()].flatMap((shard) => comparisons.questions.onShard(shard));
    const own = open.filter(({ origin }) => origin === nodeId);
    if (own.length === 0) return undefined;
    const gaps = compared.gaps();
    return own.find(({ table, shard }) => !gaps.some((gap) => gap.table === table && gap.shard === shard));
  }

  /** A table with rows that refer to what is gone, and one of its shards where such rows are. */
  private findWork(): { readonly table: string; readonly shard: number } | undefined {
    const found = [...this.records.mends()].flatMap(([table, mends]) => mends.map(({ key }) => ({ table, key })));
    // each has its turn: some may be written all the time
    const next = found[this.turn++ % found.length];
    return next && { table: next.table, shard: this.compared.shardOf(next.table, next.key) };
  }

  /** What becomes of the rows that refer to what is gone, under what was said of them since the question. */
  private bring(question: OpenQuestion, between: Between): number {
    const { records, compared, node: { applier: { comparisons }, installed: { captured } } } = this;
    const { shard, table } = question;
    if (!compared.hasSent(shard, table, 0)) return WAIT_MS;
    const { collations } = captured.get(table) ?? { collations: [] };
    const found = comparisons.isCompared(shard, table) ? [] : records.mends().get(table) ?? [];
    const mends = found.filter(({ key }) => {
      return compared.shardOf(table, key) === shard && !compared.isSpoken(question, rowName(key, collations));
    });
    if (mends.length === 0) this.notBefore = compared.now() + BUSY_MS;
    else {
      this.note(mends, between);
      this.problems.recordEvent("foreignKeysRepaired", { table, rows: mends.length });
    }
    this.send(question, mends.map(({ change }) => change));
    return WAIT_MS;
  }

  /** Rows may refer to those that go, on nodes that are away: all nodes hear of it. */
  private note(mends: readonly Mend[], between: Between): void {
    const { compared, node: { applier } } = this;
    const joined = mends.flatMap(({ joined }) => joined ?? []);
    if (joined.length === 0) return;
    const time = Math.trunc(applier.cursor(0).time);
    const write = () => joined.forEach((rows) => applier.notes.joined(rows, time, rows.local));
    between(() => compared.atPresent(write, "IMMEDIATE"));
  }

  private send({ shard, id, table, sequence }: OpenQuestion, changes: readonly Change[]): void {
    const { compared } = this;
    const shape = compared.shapeOf(table);
    const head: Range = { id, gap: NO_GAP, isLast: true };
    const frame = encodeFrame(shape === undefined ? [] : [{ ...shape, changes }]);
    compared.send(shard, { kind: "range", frame: pack(head, frame), base: sequence });
    this.state = { kind: "sent", id, table, shard, epoch: compared.epoch(shard) };
  }
}
