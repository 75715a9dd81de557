/**
 * Reads the journals in which a node's writer records its transactions, and determines which writes must survive. Each
 * start of the writer is a new generation with its own journal.
 */
import { readFile } from "node:fs/promises";

/** The values that a key may have according to one node's writes. Null means that the row was deleted. */
export interface LastWrites {
  readonly values: readonly (string | null)[];
  /** True if one of these writes must have reached all nodes, which rules out the initial value. */
  readonly guaranteed: boolean;
}

/** A position in a node's journals: a generation and a byte offset in its file. */
export interface JournalPosition {
  readonly generation: number;
  readonly bytes: number;
}

/** The transactions between a copy of the database and the restore of that copy. The restore may have lost them. */
export interface LossWindow {
  readonly copied: JournalPosition;
  /** The first generation that ran on the restored copy. */
  readonly generation: number;
  /** True if all of these transactions were in the stream at the time of the restore, so that none may be lost. */
  readonly isPublished?: boolean;
}

export interface JournalCounts {
  commits: number;
  rows: number;
  rolledBack: number;
  /** Transactions whose writer was killed between BEGIN and COMMIT. */
  interrupted: number;
  /** Transactions that called COMMIT with an unknown outcome. */
  unanswered: number;
  /** Transactions that fall into a loss window. */
  lapsed: number;
}

/**
 * A line written by application.py. `begin` starts a transaction, `do` lists its writes just before COMMIT, `ok`
 * confirms the commit, and `no` reports a failure, with `sure` set if the transaction was certainly rolled back.
 */
type JournalEntry =
  | { readonly begin: string }
  | { readonly tx: string; readonly do: Readonly<Record<string, string | null>> }
  | { readonly ok: string }
  | { readonly no: string; readonly sure: boolean };

interface Transaction {
  readonly writes: Readonly<Record<string, string | null>>;
  state: "unanswered" | "committed" | "rolled back";
  /** The journal offset after the commit confirmation, or Infinity if there is none. */
  bytes: number;
}

/** The combined journals of one node. */
export class Journal {
  readonly counts: JournalCounts = { commits: 0, rows: 0, rolledBack: 0, interrupted: 0, unanswered: 0, lapsed: 0 };
  readonly lastWrites = new Map<string, LastWrites>();
  /**
   * The tasks that were deleted in a loss window. A task is never inserted twice, so a later write is an update on the
   * restored copy. With column merge, it does not bring the row back if the delete had been published.
   */
  readonly #undoneTaskDeletes = new Set<string>();

  /** Reads the journal files, which must be in generation order starting with generation 1. */
  static async read(files: readonly string[], lossWindows: readonly LossWindow[]): Promise<Journal> {
    const journal = new Journal();
    for (const [index, file] of files.entries()) {
      journal.#addGeneration(index + 1, await readFile(file, "utf8").catch(() => ""), lossWindows);
    }
    return journal;
  }

  #addGeneration(generation: number, text: string, lossWindows: readonly LossWindow[]): void {
    for (const { writes, state, bytes } of this.#parseTransactions(text)) {
      if (state === "rolled back") continue;
      const windows = lossWindows.filter(({ copied, generation: restoredGeneration }) =>
        generation < restoredGeneration &&
        (generation > copied.generation || (generation === copied.generation && bytes > copied.bytes))
      );
      const lapsed = windows.some(({ isPublished }) => !isPublished);
      if (state === "unanswered") this.counts.unanswered++;
      else this.counts.commits++;
      if (lapsed) this.counts.lapsed++;
      this.counts.rows += Object.keys(writes).length;
      for (const [key, value] of Object.entries(writes)) {
        this.#recordWrite(key, value, state === "committed" && !lapsed);
        if (this.#undoneTaskDeletes.has(key)) this.#recordWrite(key, null, false);
        if (windows.length > 0 && value === null && key.startsWith("task/")) this.#undoneTaskDeletes.add(key);
      }
    }
  }

  #recordWrite(key: string, value: string | null, guaranteed: boolean): void {
    if (guaranteed) this.lastWrites.set(key, { values: [value], guaranteed });
    else {
      const before = this.lastWrites.get(key) ?? { values: [], guaranteed: false };
      this.lastWrites.set(key, { values: [...before.values, value], guaranteed: before.guaranteed });
    }
  }

  #parseTransactions(text: string): Transaction[] {
    const all = new Map<string, Transaction>();
    let bytes = 0;
    let open: string | undefined;
    // Ignore an unterminated last line. The writer was killed while writing it, so the commit is unconfirmed.
    for (const line of text.split("\n").slice(0, -1)) {
      bytes += line.length + 1;
      const entry: JournalEntry = JSON.parse(line);
      if ("begin" in entry) open = entry.begin;
      else if ("tx" in entry) all.set(entry.tx, { writes: entry.do, state: "unanswered", bytes: Infinity });
      else if ("ok" in entry) {
        open = undefined;
        Object.assign(all.get(entry.ok)!, { state: "committed", bytes });
      } else {
        open = undefined;
        if (entry.sure) {
          this.counts.rolledBack++;
          all.delete(entry.no);
        }
      }
    }
    if (open !== undefined && !all.has(open)) this.counts.interrupted++;
    return [...all.values()];
  }
}
