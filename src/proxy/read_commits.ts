/**
 * Notices reads during which the application commits, and confirms their changes.
 *
 * SQLite does not record which request made a commit. A read is therefore confirmed unless there is evidence against it:
 * its response is a static file, or its route usually writes nothing and something else is writing.
 */
import { statSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { readSite } from "../state/site_file.ts";
import type { ProxyContext } from "./context.ts";
import { getField, type RequestHead, type ResponseHead } from "./http.ts";
import { BRIEF_WAIT_MS, OptionalCalls } from "./optional_calls.ts";
import type { Response } from "./upstream.ts";
import { WritingRoutes } from "./writing_routes.ts";

/** The longest waits for a busy node, for a response that looks like a write's and for any other. */
const LIKELY_WAIT_MS = 2_000;
const POSSIBLE_WAIT_MS = 500;
/** Two writes within this time can leave a file with the same modification time. */
const TIMESTAMP_RESOLUTION_MS = 20;
/** A commit between requests shows that a background job is active for this long. */
const BACKGROUND_MS = 30_000;
/** A job that commits during most of a route's requests also commits during a period that is this many times as long. */
const CONTROL_FACTOR = 3;
const CONTROL_RETRY_MS = 250;

export class ReadCommits {
  readonly routes = new WritingRoutes();
  private readonly questions = new OptionalCalls(() => this.now());
  private readonly confirmations = new OptionalCalls(() => this.now());
  private dbPaths: readonly string[] | undefined;
  private stamp = { text: "", seenAt: -Infinity };
  /** The stamp for which the context's commit counter is known to be current. */
  private countedStamp: string | undefined;
  private runningReads = 0;
  private finishedReads = 0;
  /** The number of reads that have probably written, which explains a commit during other reads. */
  private writingReads = 0;
  private sample: { readonly commits: number; readonly pause: number | undefined } | undefined;
  private backgroundAt = -Infinity;
  private isChecking = false;

  constructor(private readonly context: ProxyContext) {}

  /**
   * Runs `fetch`, and returns its response, with a position if it may have written and the changes are stored.
   * @param isReceiving whether the node is applying changes, which also modifies the database
   */
  async observe(
    request: RequestHead,
    fetch: () => Promise<Response>,
    isReceiving: () => boolean,
  ): Promise<{ response: Response; position?: string | undefined }> {
    const { context, routes } = this;
    const route = routes.find(request);
    const writes = context.finishedWrites + this.writingReads;
    const isAlone = () => context.runningWrites === 0 && context.finishedWrites + this.writingReads === writes;
    const hasOtherWriter = () => !isAlone() || this.now() - this.backgroundAt < BACKGROUND_MS;
    const stamp = this.readStamp();
    const isCounted = stamp !== undefined && stamp === this.countedStamp;
    // An outdated counter would blame this read for an earlier commit.
    if (!isCounted && !(route.isReadOnly && (hasOtherWriter() || isReceiving()))) {
      if (await this.countCommits(BRIEF_WAIT_MS) !== undefined) this.countedStamp = stamp;
    }
    const [before, startedAt] = [context.commits, this.now()];
    this.runningReads++;
    const response = await fetch().finally(() => (this.runningReads--, this.finishedReads++));
    const [{ head }, durationMs] = [response, this.now() - startedAt];
    let after = before;
    if ((stamp === undefined || stamp !== this.readStamp()) && !isStatic(head)) {
      const isLikely = suggestsWrite(head) || route.isWriting;
      if (!isLikely && route.isReadOnly && hasOtherWriter()) return { response };
      const isUnlikely = route.isReadOnly && isReceiving();
      after = await this.countCommits(isLikely ? LIKELY_WAIT_MS : isUnlikely ? BRIEF_WAIT_MS : POSSIBLE_WAIT_MS);
    }
    if (after === undefined) return { response };
    if (after === before) {
      if (head.status < 400) route.recordRead();
      return { response };
    }
    if (isAlone()) route.recordWrite(durationMs, hasOtherWriter());
    if (suggestsWrite(head)) this.writingReads++;
    if (!this.isChecking) void this.checkRoutes();
    return { response, position: await this.confirm() };
  }

  /** Tests whether the commits during each suspected route's requests also happen without it. */
  private async checkRoutes(): Promise<void> {
    this.isChecking = true;
    for (let route; this.context.node.isConnected && (route = this.routes.findUnchecked()) !== undefined;) {
      const pause = this.identifyPause();
      const before = await this.countCommits(LIKELY_WAIT_MS);
      await sleep(CONTROL_FACTOR * route.meanWriteMs, undefined, { ref: false });
      const after = await this.countCommits(LIKELY_WAIT_MS);
      const isCounted = before !== undefined && after !== undefined;
      if (isCounted && before === after) route.recordControl("quiet");
      else if (isCounted && pause !== undefined && pause === this.identifyPause()) route.recordControl("commits");
      else await sleep(CONTROL_RETRY_MS, undefined, { ref: false });
    }
    this.isChecking = false;
  }

  private now(): number {
    return this.context.clock.now();
  }

  /** Returns a number that stays the same until the next request, or undefined while one is running. */
  private identifyPause(): number | undefined {
    const { runningWrites, finishedWrites } = this.context;
    return this.runningReads + runningWrites === 0 ? this.finishedReads + finishedWrites : undefined;
  }

  /** Returns a value that changes with every commit to the database, or undefined if it is too recent to be reliable. */
  private readStamp(): string | undefined {
    const { settings: { dbPath }, clock } = this.context;
    const options = { throwIfNoEntry: false };
    this.dbPaths ??= [dbPath, ...readSite(dbPath).members.map((member) => member.dbPath)];
    const text = this.dbPaths.map((path) => statSync(`${path}-wal`, options) ?? statSync(path, options))
      .map((stats) => `${stats?.size} ${stats?.mtimeMs}`).join();
    if (text !== this.stamp.text) this.stamp = { text, seenAt: clock.now() };
    return clock.now() - this.stamp.seenAt < TIMESTAMP_RESOLUTION_MS ? undefined : text;
  }

  /** Asks for the counter of the application's commits, which ignores Marmot's own. */
  private countCommits(waitMs: number): Promise<number | undefined> {
    return this.questions.attempt(waitMs, async () => {
      const pause = this.identifyPause();
      const { commits } = this.context.recordProgress(await this.context.node.call("progress", null));
      const { sample } = this;
      if (sample?.pause !== undefined && sample.pause === this.identifyPause() && sample.commits !== commits) {
        this.backgroundAt = this.now();
        this.routes.recordBackgroundCommit();
      }
      this.sample = { commits, pause };
      return commits;
    });
  }

  private async confirm(): Promise<string | undefined> {
    const { context } = this;
    const confirm = async () => context.recordProgress(await context.node.call("confirmUnleased", null)).position;
    return await this.confirmations.attempt(LIKELY_WAIT_MS, confirm);
  }
}

function suggestsWrite(head: ResponseHead): boolean {
  return (head.status >= 300 && head.status < 400 && head.status !== 304) || getField(head, "set-cookie") !== undefined;
}

/** True for a response that is the same for every visitor. With a cookie, shared caches would not store it. */
function isStatic(head: ResponseHead): boolean {
  const control = getField(head, "cache-control") ?? "";
  if (getField(head, "set-cookie") !== undefined || /\b(private|no-store)\b/i.test(control)) return false;
  if (/\b(public|s-maxage|immutable)\b/i.test(control) || head.status === 304) return true;
  return !suggestsWrite(head) && (/\bmax-age=[1-9]/i.test(control) || getField(head, "last-modified") !== undefined ||
    /^(text\/css|\w+\/javascript|font\/)/i.test(getField(head, "content-type") ?? ""));
}
