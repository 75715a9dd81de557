/**
 * What apply does for nodes that compare a table, to settle a gap: it keeps the questions, and the last word on each row since,
 * and lays the rows of a range under what others have said meanwhile. All of it depends on nothing but the stream's prefix, so
 * that every node does the same.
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

/** A range that comes so many messages behind its question is refused, and the table is asked about again. */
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

  /** Somebody has asked about a table of this shard: what is said of it must be read. */
  listens(shard: number): boolean {
    return this.questions.onShard(shard).length > 0;
  }

  /** Does a node compare a table, since something was written there without triggers? */
  isCompared(shard: number, table: string): boolean {
    return this.questions.onShard(shard).some((question) =>
      question.table === table && !question.id.startsWith(OF_NO_GAP)
    );
  }

  /**
   * Keeps the last word on each row that somebody has asked about.
   * @param settling the question that a range belongs to: none of its rows comes in another one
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

  /** What others say of a table under a name that it has yet to get here, under the one that it has, if somebody asked about it. */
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
    // nobody has written the rows of such a range: what was written without triggers is newer, and the range comes again
    if (head.gap === NO_GAP && this.isCompared(shard, question.table)) return [];
    for (const changes of tables) this.hear(shard, message.origin, sequence, changes, mapping, question);
    if (!isOwn && head.gap !== NO_GAP) return tables;
    const gaps = readGaps(this.db).filter((gap) => gap.shard === shard);
    if (head.gap === NO_GAP) return gaps.some(({ table }) => table === question.table) ? [] : tables;
    // without triggers again since then: what was written meanwhile comes with another range
    const isCurrent = gaps.some(({ id }) => id === head.gap);
    if (isCurrent && head.isLast) forgetGap(this.db, shard, head.gap);
    return isCurrent ? tables : [];
  }
}

function tableOf({ table }: { readonly table: string }, { installed: { names } }: TableMapping): string {
  return fold(names.current(table)?.name ?? table);
}

/**
 * A row of which another node had the last word stays; one whose UNIQUE value another node has given to a row goes.
 * @param said by the changes, one after the other
 * @param gone is told of those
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

function wordsOf({ changes, ...shape }: TableChanges, origin: string, mapping: TableMapping): Word[] {
  const target = mapping.of(shape);
  const local = target.kind === "write" ? target.local : undefined;
  const collations = local?.table.collations ?? [];
  return changes.map(({ op, values }) => {
    const isDeleted = op === OP_DELETE;
    const row = rowName(isDeleted ? values : shape.key.map((column) => values[column]!), collations);
    // a row without all columns may have no value yet in one that must have one
    const isWhole = target.kind === "write" &&
      target.mapping.carried.columns.length === target.local.table.columns.length;
    if (isDeleted || !isWhole) return { row, origin, uniques: [] };
    const laid = target.local.writer.laidOn(undefined, target.mapping.carried, values);
    return { row, origin, uniques: target.local.pending.uniqueNames(laid) };
  });
}
