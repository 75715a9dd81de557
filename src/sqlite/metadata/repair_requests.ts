/**
 * Stores open gap repair requests and the rows that have changed since each request. Those changes supersede the rows
 * in a repair range. Every node must reach the same result, so this state is committed in the same transaction as the
 * rows.
 */
import type { Database, Statement } from "../../core/database_interface.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { QUESTIONS, WORDS } from "../catalog/internal_tables.ts";

export interface OpenQuestion {
  readonly shard: number;
  /** The ID of the requesting node. */
  readonly origin: string;
  /** The table's case-folded local name. */
  readonly table: string;
  readonly id: string;
  readonly sequence: number;
}

/** The most recent change to a row since a repair request. */
export interface Word {
  /** The row's key in canonical form (see canonicalKey). */
  readonly row: string;
  readonly origin: string;
  /** The row's UNIQUE values in canonical form. Empty for a deleted row. */
  readonly uniques: readonly string[];
}

export class Questions {
  private open: OpenQuestion[] = [];
  /**
   * Caches, by request ID, the changes from nodes other than the requester. Ranges can arrive every few milliseconds.
   */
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

  /** Reloads the open requests from the database. Call this after a rollback or a table rename. */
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

  /** Returns the open requests on a shard. */
  onShard(shard: number): OpenQuestion[] {
    return this.open.filter((question) => question.shard === shard);
  }

  /** Returns the open requests for a table. A request stored under two table names is returned under both. */
  about(shard: number, table: string): OpenQuestion[] {
    const open = this.onShard(shard);
    const ids = open.filter((question) => question.table === table).map(({ id }) => id);
    return open.filter(({ id }) => ids.includes(id));
  }

  /**
   * Opens a request, replacing any earlier request from the same node for the same table.
   * @param localName The table's name on this node, if it has not been renamed here yet. The request is stored under
   * both names until then, because other nodes may use either.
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

  /** Records the latest change to a row of the request's table. */
  say(question: OpenQuestion, word: Word): void {
    const { row, origin, uniques } = word;
    this.addWord.run(BigInt(question.shard), question.origin, question.table, row, origin, JSON.stringify(uniques));
    const heard = this.heard.get(question.id);
    if (origin === question.origin) heard?.delete(row);
    else heard?.set(row, word);
  }

  /** Returns true if any node has changed the row since the request. */
  isSpoken({ shard, origin, table }: OpenQuestion, row: string): boolean {
    return this.wordOn.get(BigInt(shard), origin, table, row) !== undefined;
  }

  /** Returns the latest changes from nodes other than the requester, keyed by row. */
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
