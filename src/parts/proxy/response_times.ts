/** Keeps the durations of the latest requests. Recording one allocates nothing, because every read does it. */
import type { ResponseTime } from "../../core/proxy_report.ts";

const SAMPLES = 200;

export class ResponseTimes {
  private readonly samples = new Float64Array(SAMPLES);
  private count = 0;

  record(durationMs: number): void {
    this.samples[this.count++ % SAMPLES] = durationMs;
  }

  /** Returns undefined before the first request. */
  summarize(): ResponseTime | undefined {
    if (this.count === 0) return undefined;
    const sorted = this.samples.slice(0, this.count).sort();
    const findQuantile = (share: number) => Number(sorted[Math.ceil(share * sorted.length) - 1]!.toFixed(1));
    return { medianMs: findQuantile(0.5), p95Ms: findQuantile(0.95) };
  }
}
