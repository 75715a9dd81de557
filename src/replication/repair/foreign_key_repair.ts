/**
 * Redirects foreign keys that reference a displaced duplicate row to the surviving row.
 *
 * If two nodes insert the same record under different IDs, a UNIQUE constraint displaces one of the rows. Its children
 * are updated through a range, as in gap repair, so concurrent changes take precedence and no application write is
 * undone. A later check finds any rows that were skipped.
 *
 * The node that recorded the conflict does the repair. Other nodes check much later, in case that node has failed.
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

/** The times after a conflict at which to check. Child rows from other nodes may arrive late. */
const LOOKS_MS = [0, 300, 1_000, 3_000, 10_000, 60_000, 300_000];
/** The corresponding times for a conflict that another node recorded. */
const LOOKS_OF_OTHERS_MS = [30_000, 300_000];
/** At startup, conflicts that predate the last applied change by more than this are ignored. */
const OLDEST_MS = 600_000;
/** The retry delay if no row could be repaired, for example because the application keeps changing them. */
const BUSY_MS = 1_000;
/** After a fruitless check, pause for this multiple of its duration, because conflicts may arrive continuously. */
const REST = 10;
/** The polling interval while waiting for the publisher or for a message to be read back. */
const WAIT_MS = 20;

type State =
  | { readonly kind: "idle" }
  | {
    readonly kind: "requested" | "sent";
    readonly id: string;
    readonly table: string;
    readonly shard: number;
    readonly epoch: number | undefined;
  };

export class References {
  private readonly records: SameRecords;
  private state: State = { kind: "idle" };
  /** The conflict recorder's count of displaced rows when the conflict log was last read. */
  private displacedBefore = -1;
  /** The scheduled times of the checks for orphaned rows, in ascending order. */
  private looks: readonly number[] = [];
  private notBefore = -Infinity;
  private turn = 0;
  /**
   * Conflict log positions: the start of the conflicts that are still being checked, and the end of those read so far.
   */
  private lookedFrom: number;
  private readTo: number;

  /** @param isEnabled Returns true if rows may be repaired. Version 0.1 nodes do not support ranges. */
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
    // Filter by age only at startup. After an outage, a newly recorded conflict can concern old changes.
    this.lookedFrom = this.readTo = endOfOldNotes(db, Math.trunc(node.applier.cursor(0).time) - OLDEST_MS);
  }

  /** Discards the work in progress and rereads the conflicts. Call this after a schema change. */
  restart(): void {
    this.state = { kind: "idle" };
    this.records.forget();
    this.displacedBefore = -1;
    this.readTo = this.lookedFrom;
  }

  /** True if repair is disabled, or if no repair is in progress and no repairable row is known. */
  get areWhole(): boolean {
    const isKnown = this.displacedBefore === this.node.applier.notes.displaced;
    return !this.isWanted() || (this.state.kind === "idle" && isKnown && this.findWork() === undefined);
  }

  /** Performs one unit of work. Returns the time until the next call is due, in milliseconds. */
  step(now: number, between: Between): number {
    if (!this.isWanted()) return Infinity;
    const { state, compared } = this;
    if (state.kind === "idle") return this.begin(now);
    const question = compared.question(state.shard, state.id);
    const isLost = state.epoch !== compared.epoch(state.shard);
    if (state.kind === "requested") {
      if (question !== undefined) return this.bring(question, between);
      if (isLost) this.state = { kind: "idle" };
    } else if (question === undefined) {
      this.state = { kind: "idle" };
      return 0;
    } else if (isLost) this.state = { ...state, kind: "requested" };
    return WAIT_MS;
  }

  /** Runs a check if one is due, and sends a repair request if it finds rows to repair. */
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
      // Throttle the checks, because the broker may be unreachable for hours.
      this.notBefore = rested;
      return WAIT_MS;
    }
    const id = OF_NO_GAP + this.compared.newId();
    // This request covers no buckets. It only makes nodes track later changes to the table.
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
    this.state = { kind: "requested", id, table, shard, epoch: this.compared.epoch(shard) };
    return WAIT_MS;
  }

  /** Reads new displacements from the conflict log and schedules checks for them. */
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
    // Round the times up, so that conflicts that are close together share a check.
    const coming = [...looks, ...later].map((after) => {
      const step = 1 + after / 10;
      return step * Math.ceil((now + after) / step);
    });
    if (coming.length > 0) this.looks = [...new Set([...this.looks, ...coming])].sort((a, b) => a - b);
  }

  /**
   * Finds an open request of this node that belongs to no capture gap and must be closed. An earlier process, a schema
   * change or a publisher restart can leave one behind.
   */
  private forgottenQuestion(): OpenQuestion | undefined {
    const { node: { publishers, installed: { nodeId }, applier: { comparisons } }, compared } = this;
    const open = [...publishers.keys()].flatMap((shard) => comparisons.questions.onShard(shard));
    const own = open.filter(({ origin }) => origin === nodeId);
    if (own.length === 0) return undefined;
    const gaps = compared.gaps();
    return own.find(({ table, shard }) => !gaps.some((gap) => gap.table === table && gap.shard === shard));
  }

  /** Returns the table and shard of a row that needs repair, if there is one. */
  private findWork(): { readonly table: string; readonly shard: number } | undefined {
    const found = [...this.records.mends()].flatMap(([table, mends]) => mends.map(({ key }) => ({ table, key })));
    // Rotate through the rows, so that a continuously written row cannot starve the others.
    const next = found[this.turn++ % found.length];
    return next && { table: next.table, shard: this.compared.shardOf(next.table, next.key) };
  }

  /** Publishes the repairs for the request's table and shard, except for rows that have changed since the request. */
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

  /**
   * Records merged rows as conflicts. All nodes must learn of them, because offline nodes may still reference the
   * deleted rows.
   */
  private note(mends: readonly Mend[], between: Between): void {
    const { compared, node: { applier } } = this;
    const joined = mends.flatMap(({ joined }) => joined ?? []);
    if (joined.length === 0) return;
    const time = Math.trunc(applier.cursor(0).time);
    const write = () => joined.forEach((rows) => applier.notes.joined(rows, time, rows.local));
    between(() => compared.atPresent(write, "IMMEDIATE"));
  }

  /** Sends the final range of a request, which closes the request. */
  private send({ shard, id, table, sequence }: OpenQuestion, changes: readonly Change[]): void {
    const { compared } = this;
    const shape = compared.shapeOf(table);
    const head: Range = { id, gap: NO_GAP, isLast: true };
    const frame = encodeFrame(shape === undefined ? [] : [{ ...shape, changes }]);
    compared.send(shard, { kind: "range", frame: pack(head, frame), base: sequence });
    this.state = { kind: "sent", id, table, shard, epoch: compared.epoch(shard) };
  }
}
