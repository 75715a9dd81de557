/**
 * Applies the messages of gap repair and verification. While a repair request is open, the last change to each row of
 * its table is tracked, so that changes from other nodes take precedence over the requester's ranges. The tracked state
 * depends only on earlier messages, so it is the same on every node.
 */
import type { Database } from "../../core/database_interface.ts";
import { forgetGap, readGaps } from "../../sqlite/metadata/capture_gaps.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { type OpenQuestion, Questions, type Word } from "../../sqlite/metadata/repair_requests.ts";
import { Restores } from "../../sqlite/metadata/restore_barriers.ts";
import type { Delivery } from "../../wire/acceptance.ts";
import { type Change, OP_DELETE, type TableChanges } from "../../wire/change.ts";
import { NO_GAP, OF_NO_GAP } from "../../wire/gap_repair_codec.ts";
import type { PieceNote, RestoreNote } from "../../wire/verify_codec.ts";
import { rowName } from "../../wire/row_key.ts";
import type { ConflictNotes } from "./conflict_recorder.ts";
import type { RepairRange, RepairRequest } from "./frame_items.ts";
import type { TableMapping } from "./table_mapping.ts";
import type { ApplyTransaction } from "./transaction.ts";

/** A request expires after this many messages. Its later ranges are ignored, and the requester starts over. */
const LATEST_RANGE = 1_000_000;

export class Comparisons {
  readonly questions: Questions;
  private readonly restores: Restores;

  constructor(
    private readonly db: Database,
    private readonly nodeId: string,
    private readonly notes: ConflictNotes,
  ) {
    this.questions = new Questions(db);
    this.restores = new Restores(db);
  }

  /** Returns true if a repair request is open on the shard, in which case every change must be tracked. */
  listens(shard: number): boolean {
    return this.questions.onShard(shard).length > 0;
  }

  /** Returns true if some node has an open request to repair a capture gap in the table. */
  isCompared(shard: number, table: string): boolean {
    return this.questions.onShard(shard).some((question) =>
      question.table === table && !question.id.startsWith(OF_NO_GAP)
    );
  }

  /**
   * Records the changes for each open request on their table, and closes expired requests.
   * @param rangeRequest for the changes of a range, their own request. They are not recorded for it, because no row
   * occurs in two of its ranges.
   */
  hear(
    shard: number,
    origin: string,
    sequence: number,
    changes: TableChanges,
    mapping: TableMapping,
    settling?: OpenQuestion,
  ): void {
    const open = this.questions.onShard(shard);
    if (open.length === 0) return;
    for (const question of open) {
      if (sequence - question.sequence > LATEST_RANGE) this.questions.close(question);
    }
    const asked = this.questions.about(shard, tableOf(changes, mapping)).filter(({ id }) => id !== settling?.id);
    if (asked.length === 0) return;
    const words = wordsOf(this.asCalledHere(changes, shard, mapping), origin, mapping);
    for (const question of asked) for (const word of words) this.questions.say(question, word);
  }

  /**
   * If the changes use a table name that this node does not have yet, returns them under the local name, which is known
   * from an open request. Otherwise returns them unchanged.
   */
  private asCalledHere(changes: TableChanges, shard: number, mapping: TableMapping): TableChanges {
    const [table, { captured }] = [tableOf(changes, mapping), mapping.installed];
    if (captured.has(table)) return changes;
    const here = this.questions.about(shard, table).find((question) => captured.has(question.table));
    return here === undefined ? changes : { ...changes, table: here.table };
  }

  /** Records restore barriers and emits an event for each verification message. */
  applyNotes(
    shard: number,
    { message: { origin }, sequence }: Delivery,
    notes: readonly (PieceNote | RestoreNote)[],
    work: ApplyTransaction,
  ): void {
    for (const note of notes) {
      if (note.kind === "restored") {
        this.restores.pass(shard, sequence, note.id, origin === this.nodeId);
        continue;
      }
      work.mustCommit ||= note.kind !== "answer";
      work.events.push({ kind: "verification", shard, origin, note });
    }
  }

  /** Stores a repair request, so that changes to its table are tracked from this stream position. */
  openRequest(
    shard: number,
    { message: { origin }, sequence }: Delivery,
    { head, digests }: RepairRequest,
    mapping: TableMapping,
    work: ApplyTransaction,
  ): void {
    const question = { shard, origin, table: tableOf(head.shape, mapping), id: head.id, sequence };
    const { captured } = mapping.installed;
    const isRenamedHere = captured.has(question.table);
    this.questions.ask(
      question,
      isRenamedHere ? undefined : head.formerly?.map(fold).find((name) => captured.has(name)),
    );
    if (head.gap !== NO_GAP) work.events.push({ kind: "repair request", question, content: head, digests });
  }

  /** Returns the changes of a range that this node must apply. The last range closes its request. */
  resolveRange(
    shard: number,
    { message, sequence, time }: Delivery,
    { head, tables: received }: RepairRange,
    mapping: TableMapping,
    work: ApplyTransaction,
  ): TableChanges[] {
    const question = this.questions.onShard(shard).find(({ origin, id }) =>
      origin === message.origin && id === head.id
    );
    if (question === undefined) return [];
    const words = this.questions.wordsOfOthers(question);
    const isOwn = message.origin === this.nodeId;
    const tables = received.map((changes) => {
      const said = wordsOf(this.asCalledHere(changes, shard, mapping), "", mapping);
      return underNewer(changes, said, words, (change) => {
        const target = mapping.of(changes);
        if (!isOwn || head.gap !== NO_GAP || target.kind !== "write") return;
        const key = changes.key.map((column) => change.values[column]!);
        this.notes.note(change, key, undefined, { origin: message.origin, time }, target.local, target.mapping);
      });
    });
    if (head.isLast) {
      this.questions.close(question);
      work.events.push({ kind: "repair finished", table: question.table });
    }
    // A range without a gap holds no application writes, so the uncaptured writes of a gap take precedence over it. Its
    // origin sends the range again later.
    if (head.gap === NO_GAP && this.isCompared(shard, question.table)) return [];
    for (const changes of tables) this.hear(shard, message.origin, sequence, changes, mapping, question);
    if (!isOwn && head.gap !== NO_GAP) return tables;
    const gaps = readGaps(this.db).filter((gap) => gap.shard === shard);
    if (head.gap === NO_GAP) return gaps.some(({ table }) => table === question.table) ? [] : tables;
    // If the table has had another gap since, this node's own range is stale. A later range covers the newer writes.
    const isCurrent = gaps.some(({ id }) => id === head.gap);
    if (isCurrent && head.isLast) forgetGap(this.db, shard, head.gap);
    return isCurrent ? tables : [];
  }
}

/** Returns the folded current name of a table, following any renames. */
function tableOf({ table }: { readonly table: string }, { installed: { names } }: TableMapping): string {
  return fold(names.current(table)?.name ?? table);
}

/**
 * Gives other nodes' changes since the request precedence over a range. A change to a row that another node changed
 * last is omitted. An upsert whose UNIQUE value another node has given to a different row becomes a delete.
 * @param rangeRows the key and UNIQUE values of each change, in the same order
 * @param onDisplaced called for each upsert that becomes a delete
 */
function underNewer(
  changes: TableChanges,
  said: readonly Word[],
  words: ReadonlyMap<string, Word>,
  gone: (change: Change) => void,
): TableChanges {
  const hasUniques = said.some((word) => word.uniques.length > 0);
  const uniques = new Set(hasUniques ? words.values().flatMap((word) => word.uniques) : []);
  const left = changes.changes.flatMap((change, place): Change[] => {
    const word = said[place]!;
    if (words.has(word.row)) return [];
    if (change.op === OP_DELETE || !word.uniques.some((value) => uniques.has(value))) return [change];
    gone(change);
    return [{ ...change, op: OP_DELETE, values: changes.key.map((column) => change.values[column]!) }];
  });
  return { ...changes, changes: left };
}

/** Returns the canonical key and UNIQUE values of each change. */
function wordsOf({ changes, ...shape }: TableChanges, origin: string, mapping: TableMapping): Word[] {
  const target = mapping.of(shape);
  const local = target.kind === "write" ? target.local : undefined;
  const collations = local?.table.collations ?? [];
  return changes.map(({ op, values }) => {
    const isDeleted = op === OP_DELETE;
    const row = rowName(isDeleted ? values : shape.key.map((column) => values[column]!), collations);
    // UNIQUE values are not computed for a partial row, which may lack a value for a NOT NULL column.
    const isWhole = target.kind === "write" &&
      target.mapping.carried.columns.length === target.local.table.columns.length;
    if (isDeleted || !isWhole) return { row, origin, uniques: [] };
    const laid = target.local.writer.laidOn(undefined, target.mapping.carried, values);
    return { row, origin, uniques: target.local.pending.uniqueNames(laid) };
  });
}
