/**
 * The one place that knows what keeps the node, a shard or a table from going on. The log, `status` and what monitoring asks
 * read it here. What just happens, and is over at once, is an event: it is logged each time, and counted.
 */
import { type EventCode, EVENTS } from "./events.ts";
import type { Clock, Log, LogFields } from "./runtime_interface.ts";

/** Lines that one cause may write into the log within SAID_MS, whatever its reasons, and however often it comes back */
const MOST_SAID = 10;
const SAID_MS = 600_000;

interface Surroundings {
  readonly clock: Pick<Clock, "now">;
  readonly log: Log;
}

export interface Subject {
  readonly subject: "node" | "broker" | "shard" | "table";
  /** of the shard's stream, or of the table */
  readonly name?: string;
}

/** Identifies a problem independently of its message. The values appear in JSON output and must not change. */
export type ProblemCode =
  /** Changes are parked because their table does not exist on this node. */
  | "missing_table"
  /** Changes are parked because the table's columns or constraints differ from those at their origin. */
  | "schema_mismatch";

/** A problem that lasts, as `status --json` prints it. */
export interface Problem {
  readonly subject: Subject["subject"];
  readonly name: string | null;
  readonly reason: string;
  /** Absent for problems that have no code. */
  readonly code?: ProblemCode;
  /** ISO 8601 */
  readonly since: string;
  /** how often it came since this Marmot started */
  readonly times: number;
  /** whether its subject waits for the end of it; if not, it is only a warning */
  readonly stands: boolean;
}

export interface EventCount {
  readonly event: string;
  /** since this Marmot started */
  readonly times: number;
  /** ISO 8601 */
  readonly last: string;
}

export interface CauseOptions extends Subject {
  /** the line of the log, whatever the reason */
  readonly says: string;
  /** of that line; "error" when left out */
  readonly level?: "warn" | "error";
  /** its subject goes on all the same */
  readonly warnsOnly?: boolean;
  /** whoever meets it says so only once, so each time counts, however often it comes */
  readonly saidOnce?: boolean;
}

/** Something that can be in the way. Whoever finds it there says so, as often as it likes, and says when it is over. */
export class Cause {
  /** why its subject does not go on; undefined while it does */
  reason: string | undefined;
  private code: ProblemCode | undefined;
  private since = "";
  private times = 0;
  /** reasons that were logged while it lasts */
  private readonly said = new Set<string>();
  private lines = 0;
  private linesSince = -Infinity;

  constructor(readonly options: CauseOptions, private readonly around: Surroundings) {}

  met(reason: string, fields: LogFields = {}, code?: ProblemCode): void {
    if (this.reason === undefined) {
      this.since = new Date().toISOString();
      this.times++;
      this.said.clear();
    }
    this.reason = reason;
    this.code = code;
    const { subject, name, says, level = "error", saidOnce = false } = this.options;
    if (this.said.has(reason) || !(saidOnce || this.mayBeSaid())) return;
    this.said.add(reason);
    const named = subject === "shard" ? { stream: name } : subject === "table" ? { table: name } : {};
    this.around.log[level](says, { ...named, reason, ...fields });
  }

  over(): void {
    this.reason = undefined;
  }

  get problem(): Problem | undefined {
    const { reason, code, since, times } = this;
    const { subject, name = null, warnsOnly = false } = this.options;
    if (reason === undefined) return undefined;
    return { subject, name, reason, ...code === undefined ? {} : { code }, since, times, stands: !warnsOnly };
  }

  /** A reason with a number that is always another one must not fill the disk. */
  private mayBeSaid(): boolean {
    const now = this.around.clock.now();
    if (now - this.linesSince > SAID_MS) [this.lines, this.linesSince] = [0, now];
    return this.lines++ < MOST_SAID;
  }
}

export class Problems {
  private readonly causes = new Map<string, Cause>();
  private readonly eventCounts = new Map<string, EventCount>();

  constructor(private readonly around: Surroundings) {}

  /** @returns the same one for the same subject and line of the log */
  cause(options: CauseOptions): Cause {
    // SQLite compares names of tables without regard to case
    const key = [options.subject, options.name, options.says].join("\n").toLowerCase();
    const known = this.causes.get(key) ?? new Cause(options, this.around);
    this.causes.set(key, known);
    return known;
  }

  /** Logs an event and increments its counter. */
  recordEvent(code: EventCode, fields?: LogFields): void {
    const { name: event, level, message } = EVENTS[code];
    this.around.log[level](message, fields);
    const times = (this.eventCounts.get(event)?.times ?? 0) + 1;
    this.eventCounts.set(event, { event, times, last: new Date().toISOString() });
  }

  /** What has several consequences, such as a store that can't be written, is there once. */
  get lasting(): Problem[] {
    const all = [...this.causes.values()].flatMap(({ problem }) => problem ?? []);
    const first = new Map<string, Problem>();
    for (const problem of all) {
      const key = [problem.subject, problem.name, problem.stands, problem.reason].join("\n");
      if (!first.has(key)) first.set(key, problem);
    }
    return [...first.values()];
  }

  get events(): EventCount[] {
    return [...this.eventCounts.values()];
  }

  /** These tables have this problem now, and no others. */
  tablesAre(
    options: Omit<CauseOptions, "subject" | "name">,
    tables: readonly { readonly table: string; readonly reason: string; readonly code?: ProblemCode | undefined }[],
  ): void {
    const met = new Set(tables.map(({ table, reason, code }) => {
      const cause = this.cause({ ...options, subject: "table", name: table });
      cause.met(reason, {}, code);
      return cause;
    }));
    for (const cause of this.causes.values()) {
      const { subject, says } = cause.options;
      if (subject === "table" && says === options.says && !met.has(cause)) cause.over();
    }
  }

  /** The process of the node that found them has ended. What is still there will be found again. */
  forget(): void {
    for (const cause of this.causes.values()) cause.over();
  }
}

/** @param time as files and reports have it: by the clock that people set. @returns ms */
export function msSince(time: string | Date | number): number {
  return Date.now() - new Date(time).getTime();
}
