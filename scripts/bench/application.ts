/** Controls the benchmark application, a separate process (app.py) that uses Python's sqlite3 module. */
import { fileURLToPath } from "node:url";
import { PythonProgram } from "../../tests/harness/python_program.ts";

const PROGRAM = fileURLToPath(new URL("./app.py", import.meta.url));

export type Kind = "insert" | "update" | "delete";

/** Describes the rows to write. It is sent to app.py as JSON. */
export interface Work {
  readonly kind: Kind;
  /** The ID of the first row. */
  readonly first: number;
  readonly count: number;
  /** The combined size of a row's text and blob, in bytes. */
  readonly size: number;
  readonly table: string;
  /** For updates, the number of rows to choose from at random. If null, each row is updated once. */
  readonly among: number | null;
  /** For updates and deletes, visits keys in random order, so a transaction touches about one page per row. */
  readonly shuffled: boolean;
  /** For updates, varies the values so that they differ from the inserted values and from those of other passes. */
  readonly turn: number;
}

/** A distribution of durations, in nanoseconds. */
export interface Spread {
  readonly p50: number;
  readonly p90: number;
  readonly p99: number;
  readonly max: number;
  readonly count: number;
}

/** The result of writing at full speed. Timestamps are CLOCK_MONOTONIC values in nanoseconds. */
export interface Written {
  readonly started: number;
  readonly ended: number;
  readonly commits: Spread;
  /** The time that each transaction waited for another connection to release the write lock. */
  readonly waits: Spread;
}

export interface Paced {
  readonly commits: Spread;
  readonly waits: Spread;
  /** The ID of the first row. */
  readonly first: number;
  /** The time at which each row's commit returned. */
  readonly ends: readonly number[];
}

export interface Watched {
  readonly reached: boolean;
  readonly seen: readonly (readonly [value: number, at: number])[];
}

/** A client for app.py. Requests run sequentially. A method rejects if Python raises an exception or exits. */
export class Application implements AsyncDisposable {
  private constructor(private readonly program: PythonProgram) {}

  static async start(path: string): Promise<Application> {
    return new Application(await PythonProgram.start(PROGRAM, [path]));
  }

  get pid(): number {
    return this.program.pid;
  }

  /** Returns the SQLite and Python versions. */
  async facts(): Promise<{ sqlite: string; python: string }> {
    return await this.#ask("facts", {}) as { sqlite: string; python: string };
  }

  /** Returns CLOCK_MONOTONIC in nanoseconds, which the JavaScript runtime cannot read directly. */
  async now(): Promise<number> {
    return await this.#ask("now", {}) as number;
  }

  /** Measures the latency of fsync after each of `count` small appends to the file. */
  async sync(path: string, count: number): Promise<Spread> {
    return await this.#ask("sync", { path, count }) as Spread;
  }

  async script(sql: string): Promise<void> {
    await this.#ask("script", { sql });
  }

  async rows(sql: string): Promise<unknown[][]> {
    return await this.#ask("rows", { sql }) as unknown[][];
  }

  /** Inserts rows without measuring. */
  async fill(work: Omit<Work, "kind">): Promise<void> {
    await this.#ask("fill", { ...work });
  }

  /** Writes at full speed, `per` rows per transaction. The last one also inserts `mark`, if given, into `mark`. */
  async write(work: Work, per: number, mark: number | null = null): Promise<Written> {
    return await this.#ask("write", { ...work, per, mark }) as Written;
  }

  /** Writes one row per transaction for at most `seconds`, with random pauses that average `pause` seconds. */
  async paced(work: Work, pause: number, seconds: number): Promise<Paced> {
    return await this.#ask("paced", { ...work, pause, seconds }) as Paced;
  }

  /** Runs deferred transactions that read and then write. Of the `done` attempts, `busy` failed with SQLITE_BUSY. */
  async upgrading(work: Work, pause: number, seconds: number): Promise<{ busy: number; done: number }> {
    return await this.#ask("upgrading", { ...work, pause, seconds }) as { busy: number; done: number };
  }

  /** Polls a numeric query every `pause` seconds until its value is at least `until`, or `seconds` have passed. */
  async watch(sql: string, until: number, pause: number, seconds: number): Promise<Watched> {
    return await this.#ask("watch", { sql, until, pause, seconds }) as Watched;
  }

  /**
   * Polls a query until it returns `row`.
   * @returns The time at which the matching read started, or null on timeout.
   */
  async equal(sql: string, row: readonly unknown[], pause: number, seconds: number): Promise<number | null> {
    return await this.#ask("equal", { sql, row, pause, seconds }) as number | null;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.program.end();
  }

  #ask(op: string, request: Readonly<Record<string, unknown>>): Promise<unknown> {
    return this.program.ask({ op, ...request });
  }
}
