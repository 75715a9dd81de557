/** Reports the progress, rate and remaining time of a long operation, on the log's progress display or as log lines. */
import type { Log, LogContext, LogFields, Progress, ProgressReport } from "./runtime_interface.ts";

const UPDATE_INTERVAL_MS = 250;
/** Shorter operations log nothing. */
const FIRST_LINE_AFTER_MS = 3_000;
const LINE_INTERVAL_MS = 5_000;
/** The rate is averaged over this period, so that it adapts when, for example, a resumed download reaches new data. */
const RATE_WINDOW_MS = 20_000;
/** On a slow link, chunks complete so rarely that the period must be longer. */
const MIN_SAMPLES = 10;

/** Polls an operation's progress until it is disposed. */
export class ProgressReporter implements Disposable {
  private readonly startedAt: number;
  private readonly timer: ReturnType<typeof setInterval>;
  private nextLineAt: number;
  private samples: { readonly at: number; readonly done: number }[] = [];

  constructor(private readonly context: LogContext, private readonly read: () => Progress) {
    this.startedAt = context.clock.now();
    this.nextLineAt = this.startedAt + FIRST_LINE_AFTER_MS;
    this.recordSample(this.startedAt, read().amount?.done);
    // Sleeping on the clock would advance a simulated one, so reporting would affect the operation.
    this.timer = setInterval(() => this.update(), UPDATE_INTERVAL_MS);
  }

  update(): void {
    const { clock, log } = this.context;
    const now = clock.now();
    const report = this.measure(now);
    if (log.progress?.(report) === true || now < this.nextLineAt) return;
    this.nextLineAt = now + LINE_INTERVAL_MS;
    log.info(report.task, toLogFields(report));
  }

  [Symbol.dispose](): void {
    clearInterval(this.timer);
    this.context.log.progress?.(undefined);
  }

  private measure(now: number): ProgressReport {
    const { amount, ...names } = this.read();
    const seconds = Math.floor((now - this.startedAt) / 1_000);
    this.recordSample(now, amount?.done);
    if (amount === undefined) return { ...names, seconds };
    const { done } = amount;
    const oldest = this.samples[0]!;
    const perSecond = amount.perSecond ?? (now > oldest.at ? 1_000 * (done - oldest.done) / (now - oldest.at) : 0);
    // A total may be an estimate that turns out to be too low.
    const total = amount.total === undefined ? undefined : Math.max(amount.total, done);
    return {
      ...names,
      seconds,
      amount: { ...amount, total, perSecond },
      percent: total ? Math.floor(100 * done / total) : undefined,
      secondsLeft: total !== undefined && perSecond > 0 ? Math.ceil((total - done) / perSecond) : undefined,
    };
  }

  private recordSample(at: number, done: number | undefined): void {
    const previous = this.samples.at(-1)?.done;
    // Earlier samples are meaningless once the operation has started over.
    if (done === undefined || done < (previous ?? 0)) this.samples = [];
    if (done !== undefined && done !== previous) this.samples.push({ at, done });
    while (this.samples.length > MIN_SAMPLES && at - this.samples[0]!.at > RATE_WINDOW_MS) this.samples.shift();
  }
}

/** Runs an operation that cannot measure its progress, and reports the elapsed time. */
export async function withProgress<T>(context: LogContext, task: string, operation: () => Promise<T>): Promise<T> {
  using _progress = new ProgressReporter(context, () => ({ task }));
  return await operation();
}

/** Returns a log that writes to `log`, but has another progress display. */
export function redirectProgress(log: Log, progress: Log["progress"]): Log {
  return {
    debug: (message, fields) => log.debug(message, fields),
    info: (message, fields) => log.info(message, fields),
    warn: (message, fields) => log.warn(message, fields),
    error: (message, fields) => log.error(message, fields),
    progress,
  };
}

function toLogFields({ detail, amount, percent, seconds, secondsLeft }: ProgressReport): LogFields {
  if (amount === undefined) return { detail, seconds };
  const [unit, scale] = amount.unit === "bytes" ? ["megabytes", 1e6] : [amount.unit, 1];
  return {
    detail,
    done: percent === undefined ? undefined : `${percent} %`,
    [unit]: Math.round(amount.done / scale),
    [`${unit}PerSecond`]: Number(((amount.perSecond ?? 0) / scale).toPrecision(3)),
    secondsLeft,
  };
}
