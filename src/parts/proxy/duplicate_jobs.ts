/**
 * Notices jobs that run on several nodes. The signs are that other nodes change rows which this node has just changed,
 * and that the application commits while it serves no request. The second is sampled only after the first.
 */
import { setTimeout as sleep } from "node:timers/promises";
import { errorMessage } from "../../core/errors.ts";
import type { ProxyContext } from "./context.ts";

const SAMPLES = 50;
const SAMPLE_INTERVAL_MS = 20;
/** Both signs must appear in this many checks. The count starts again after EXPIRY_MS without them. */
const MIN_SIGHTINGS = 3;
const EXPIRY_MS = 3_600_000;

export class DuplicateJobs {
  private readonly seen = new Map<string, { rows: number; sightings: number; at: number }>();
  private sample: { readonly commits: number; readonly pause: number | undefined } | undefined;
  private checkedState = "";
  private isChecking = false;

  /** @param identifyPause returns a number that changes with each request, or undefined while one is running */
  constructor(private readonly context: ProxyContext, private readonly identifyPause: () => number | undefined) {}

  listTables(): string[] {
    const since = this.context.clock.now() - EXPIRY_MS;
    return [...this.seen].filter(([, { sightings, at }]) => sightings >= MIN_SIGHTINGS && at > since)
      .map(([table]) => table).sort();
  }

  /** @param stamp changes with every commit, so that an idle proxy leaves its node alone */
  async check(stamp: number | undefined): Promise<void> {
    const { node, clock, log } = this.context;
    const state = `${stamp ?? clock.now()} ${this.identifyPause()}`;
    if (this.isChecking || state === this.checkedState || !node.isConnected) return;
    [this.isChecking, this.checkedState] = [true, state];
    try {
      const counts = await node.call("contestedRows", null);
      if (counts.length === 0) return;
      const contested = counts.filter(({ table, rows }) => rows !== this.seen.get(table)?.rows);
      const hasJob = await this.findCommitInPause(contested.length > 0 ? SAMPLES : 1);
      for (const { table, rows } of contested) {
        const { sightings = 0, at = -Infinity } = this.seen.get(table) ?? {};
        const recent = clock.now() - at < EXPIRY_MS ? sightings : 0;
        this.seen.set(table, hasJob ? { rows, sightings: recent + 1, at: clock.now() } : { rows, sightings, at });
      }
    } catch (error) {
      log.debug("cannot look for jobs that run on several nodes", { reason: errorMessage(error) });
    } finally {
      this.isChecking = false;
    }
  }

  /** Returns true if the application has committed between two samples that no request separates. */
  private async findCommitInPause(samples: number): Promise<boolean> {
    for (let index = 0; index < samples; index++) {
      if (index > 0) await sleep(SAMPLE_INTERVAL_MS, undefined, { ref: false });
      const [last, pause] = [this.sample, this.identifyPause()];
      const { commits } = await this.context.node.call("progress", null);
      this.sample = { commits, pause };
      if (last?.pause !== undefined && last.pause === this.identifyPause() && last.commits !== commits) return true;
    }
    return false;
  }
}
