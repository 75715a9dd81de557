/** Keeps reads away from tables that a resync is rewriting, because they show partial transactions. */
import { dirname } from "node:path";
import { readResyncStamp } from "../state/resync_marker.ts";
import { readSite, siteFilePath } from "../state/site_file.ts";
import type { ProxyContext } from "./context.ts";
import { HttpError } from "./http.ts";
import type { Response } from "./upstream.ts";

export const RESYNC_PROBLEM = "this node is resyncing";
/** A read outlasts a resync of this length. */
const WAIT_MS = 5_000;
const POLL_INTERVAL_MS = 50;

export class ResyncGate {
  private folders: readonly string[] | undefined;

  constructor(private readonly context: ProxyContext) {}

  /** Returns undefined while any of the site's databases is resyncing, and otherwise a value that a resync changes. */
  readStamp(): string | undefined {
    const { folder, dbPath } = this.context.settings;
    this.folders ??= [folder, ...readSite(dbPath).members.map((member) => dirname(siteFilePath(member.dbPath)))];
    const stamps = this.folders.map(readResyncStamp);
    return stamps.includes(undefined) ? undefined : stamps.join();
  }

  /**
   * Resolves with the stamp once the resync has ended.
   * @throws HttpError
   */
  wait(): Promise<string> {
    return this.context.queue("read", WAIT_MS, async (signal) => {
      for (;; await this.context.clock.sleep(POLL_INTERVAL_MS, signal)) {
        const stamp = this.readStamp();
        if (stamp !== undefined) return stamp;
      }
    }).catch((cause) => Promise.reject(new HttpError(503, RESYNC_PROBLEM, { cause })));
  }

  /** @throws HttpError, after discarding the response, if a resync has begun since `stamp` was read */
  requireUnchanged(stamp: string, { connection }: Response): void {
    if (this.readStamp() === stamp) return;
    connection.destroy();
    throw new HttpError(503, RESYNC_PROBLEM);
  }
}
