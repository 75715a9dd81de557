/**
 * Questions that nodes have asked about their gaps, and what has been said since of the rows in question. A range goes under
 * that, on every node alike; so it moves in the same transaction as the rows.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { QUESTIONS, WORDS } from "../catalog/internal_tables.ts";

export interface OpenQuestion {
  readonly shard: number;
  /** the node that asked */
  readonly origin: string;
  /** folded name here */
  readonly table: string;
  readonly id: string;
  readonly sequence: number;
}

/** The last word on a row. */
export interface Word {
  /** its key: see canonicalKey */
  readonly row: string;
  readonly origin: string;
  /** names of its UNIQUE values; none for a deleted one */
  readonly uniques: readonly string[];
}

export class Questions {
  private open: OpenQuestion[] = [];
  /** by id of a question whose ranges come, what others than its node said since: there may be a range every few ms */
  private readonly heard = new Map<string, Map<string, Word>>();
  private readonly addQuestion: Statement;
  private readonly removeQuestion: Statement;
  private readonly addWord: Statement;
  private readonly removeWords: Statement;
  private readonly otherWords: Statement;
  private readonly wordOn: Statement;

  constructor(private readonly db: Database) {
    const lazy = (sql: string) => new LazyStatement(db, () => sql);
    const ofQuestion = "shard = ? AND asker = ? AND table_name = ?";
    this.addQuestion = lazy(`INSERT OR REPLACE INTO ${QUESTIONS} VALUES (?, ?, ?, ?, ?)`);
    this.removeQuestion = lazy(`DELETE FROM ${QUESTIONS} WHERE shard = ? AND origin = ? AND table_name = ?`);
    this.addWord = lazy(`INSERT OR REPLACE INTO ${WORDS} VALUES (?, ?, ?, ?, ?, ?)`);
    this.removeWords = lazy(`DELETE FROM ${WORDS} WHERE ${ofQuestion}`);
    this.otherWords = lazy(`SELECT row, origin, uniques FROM ${WORDS} WHERE ${ofQuestion} AND origin <> asker`);
    this.wordOn = lazy(`SELECT 1 FROM ${WORDS} WHERE ${ofQuestion} AND row = ?`);
    this.load();
  }

  /** Takes what the database says: at the start, when a transaction was undone, and when tables have other names. */
  load(): void {
    this.heard.clear();
    const rows = this.db.prepare(`SELECT shard, origin, table_name, id, sequence FROM ${QUESTIONS}`).all();
    this.open = rows.map(([shard, origin, table, id, sequence]) => ({
      shard: Number(shard),
      origin: String(origin),
      table: String(table),
      id: String(id),
      sequence: Number(sequence),
    }));
  }

  /** Those that were asked on a shard. */
  onShard(shard: number): OpenQuestion[] {
    return this.open.filter((question) => question.shard === shard);
  }

  /** Those about a table that is called so here, or by others: with both names, if a question has two. */
  about(shard: number, table: string): OpenQuestion[] {
    const open = this.onShard(shard);
    const ids = open.filter((question) => question.table === table).map(({ id }) => id);
    return open.filter(({ id }) => ids.includes(id));
  }

  /**
   * A node has one question about a table: a later one takes the place of the one before.
   * @param here the table's name here, if it is not renamed yet: the question has both names until then, since others speak of
   * its rows under the one or the other
   */
  ask(question: OpenQuestion, here = question.table): void {
    for (const table of new Set([question.table, here])) {
      const { shard, origin, id, sequence } = question;
      const before = this.open.find((one) => one.shard === shard && one.origin === origin && one.table === table);
      if (before !== undefined) this.close(before);
      this.addQuestion.run(BigInt(shard), origin, table, id, BigInt(sequence));
      this.open.push({ ...question, table });
    }
  }

  close({ id }: OpenQuestion): void {
    for (const { shard, origin, table } of this.open.filter((one) => one.id === id)) {
      this.removeQuestion.run(BigInt(shard), origin, table);
      this.removeWords.run(BigInt(shard), origin, table);
    }
    this.open = this.open.filter((one) => one.id !== id);
    this.heard.delete(id);
  }

  say(question: OpenQuestion, word: Word): void {
    const { row, origin, uniques } = word;
    this.addWord.run(BigInt(question.shard), question.origin, question.table, row, origin, JSON.stringify(uniques));
    const heard = this.heard.get(question.id);
    if (origin === question.origin) heard?.delete(row);
    else heard?.set(row, word);
  }

  /** Has anybody said something of a row since the question? */
  isSpoken({ shard, origin, table }: OpenQuestion, row: string): boolean {
    return this.wordOn.get(BigInt(shard), origin, table, row) !== undefined;
  }

  /** The last words of others than the node that asked, by row. */
  wordsOfOthers({ id, shard, origin, table }: OpenQuestion): ReadonlyMap<string, Word> {
    let heard = this.heard.get(id);
    if (heard === undefined) {
      heard = new Map(
        this.otherWords.all(BigInt(shard), origin, table).map(([row, speaker, uniques]) => {
          return [String(row), { row: String(row), origin: String(speaker), uniques: JSON.parse(String(uniques)) }];
        }),
      );
      this.heard.set(id, heard);
    }
    return heard;
  }
}
