/**
 * Tracks a node's active problems and counts its events, for the log, `marmot status` and monitoring. A problem is an
 * ongoing condition that affects the node, the broker, a shard or a table. An event occurs at one point in time.
 */
import { type EventCode, EVENTS } from "./events.ts";
import type { Clock, Log, LogFields } from "./runtime_interface.ts";

/** Limits the lines that one condition logs per window, however often it recurs or changes its reason. */
const MOST_SAID = 10;
const SAID_MS = 600_000;

interface Surroundings {
  readonly clock: Pick<Clock, "now">;
  readonly log: Log;
}

export interface Subject {
  readonly subject: "node" | "broker" | "shard" | "table";
  /** The name of the shard's stream or of the table. */
  readonly name?: string;
}

/** Identifies a problem independently of its message. The values appear in JSON output and must not change. */
export type ProblemCode =
  /** Changes are parked because their table does not exist on this node. */
  | "missing_table"
  /** Changes are parked because the table's columns or constraints differ from those at their origin. */
  | "schema_mismatch";

/** An active problem in the format of `marmot status --json`. */
export interface Problem {
  readonly subject: Subject["subject"];
  readonly name: string | null;
  readonly reason: string;
  /** Absent for problems that have no code. */
  readonly code?: ProblemCode;
  /** The time at which the problem began, in ISO 8601 format. */
  readonly since: string;
  /** The number of times that it has occurred since the node started. */
  readonly times: number;
  /** True if the problem blocks its subject, and false if it is only a warning. */
  readonly stands: boolean;
}

export interface EventCount {
  readonly event: string;
  /** The number of occurrences since the node started. */
  readonly times: number;
  /** The time of the last occurrence, in ISO 8601 format. */
  readonly last: string;
}

export interface CauseOptions extends Subject {
  /** The log message. The reason is logged as a separate field. */
  readonly says: string;
  /** The log level. Defaults to "error". */
  readonly level?: "warn" | "error";
  /** True if the condition does not block its subject. */
  readonly warnsOnly?: boolean;
  /** True if the caller reports each occurrence only once, which exempts it from the log rate limit. */
  readonly saidOnce?: boolean;
}

/** A problem that can persist. Call `raise` each time it is detected and `clear` when it ends. */
export class Cause {
  /** The current reason, or undefined if the condition is not active. */
  reason: string | undefined;
  private code: ProblemCode | undefined;
  private since = "";
  private times = 0;
  /** The reasons already logged during the current occurrence. */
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

  /** Applies the rate limit, which keeps a reason that contains a changing number from filling the disk. */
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

  /** Returns the condition with this subject and log message, creating it on first use. */
  cause(options: CauseOptions): Cause {
    // SQLite table names are case-insensitive.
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

  /** The active problems. Conditions with the same subject and reason, such as an unwritable store, are listed once. */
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

  /** Raises a condition for the given tables, and clears it for all other tables. */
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

  /** Clears all conditions when a database session ends. The next session raises any that still apply. */
  forget(): void {
    for (const cause of this.causes.values()) cause.over();
  }
}

/** Returns the milliseconds that have elapsed since a wall-clock time. */
export function msSince(time: string | Date | number): number {
  return Date.now() - new Date(time).getTime();
}
