/**
 * Forwards a read request once the node has applied what the client must see. If the application commits during the
 * request, the response is held until the broker has stored the changes.
 *
 * On a quiet node, a read does not involve the node's thread, which a long transaction can block.
 */
import { statSync } from "node:fs";
import { matchPosition } from "../core/position.ts";
import { formatPositionFields, type ProxyContext } from "./context.ts";
import type { Exchange } from "./exchange.ts";
import { getField, HttpError, type ResponseHead } from "./http.ts";
import { WritingRoutes } from "./writing_routes.ts";

/** The longest wait for a client's position. */
const POSITION_TIMEOUT_MS = 5_000;
/** The longest wait for the node where no guarantee depends on it. */
const BRIEF_WAIT_MS = 7;
/** The longest time that a response is held for writes that were made without the lease. */
const UNLEASED_TIMEOUT_MS = 2_000;
/** Two writes within this time can leave a file with the same modification time. */
const TIMESTAMP_RESOLUTION_MS = 20;

export class Reads {
  readonly routes = new WritingRoutes();
  /** A sequence that the node is known to have applied. */
  private applied = 0;
  private catchingUp: Promise<unknown> | undefined;
  /** The number of brief waits that have timed out and whose replies are still outstanding. */
  private overdue = 0;
  private stamp = { text: "", seenAt: -Infinity };

  constructor(private readonly context: ProxyContext) {}

  /** @throws HttpError */
  async serve(exchange: Exchange): Promise<void> {
    const { context } = this;
    const position = context.findPosition(exchange);
    if (context.settings.areReadsFresh || getSequence(position) > this.applied) await this.reach(position);
    else if (context.node.mayBeBehind || this.catchingUp !== undefined) await this.catchUpBriefly();
    const { commits, finishedWrites } = context;
    const stamp = this.readStamp();
    const response = await context.upstream.fetch(exchange).catch((error) => {
      // Browsers abandon reads all the time, which is no failure.
      if (exchange.client.connection.hasEnded && exchange.outcome === "unknown") exchange.outcome = "read";
      throw error;
    });
    const isAlone = context.runningWrites === 0 && context.finishedWrites === finishedWrites;
    const mayHaveWritten = (isAlone || isRedirect(response.head)) && commits !== undefined &&
      (stamp === undefined || stamp !== this.readStamp());
    const hasWritten = mayHaveWritten && await this.hasCommitted(commits, exchange, response.head);
    if (isAlone) this.routes.record(exchange.request, hasWritten);
    const added = hasWritten ? formatPositionFields(exchange, await this.confirmUnleased()) : "";
    exchange.outcome = "read";
    await context.upstream.relay(exchange, response, added);
  }

  /** Lets the node apply the changes that it has received. Concurrent reads share the wait. */
  catchUpBriefly(): Promise<unknown> | undefined {
    if (this.overdue > 0) return undefined;
    return this.catchingUp ??= this.briefly((signal) => this.catchUp(undefined, signal))
      .finally(() => this.catchingUp = undefined);
  }

  private async reach(position: string | undefined): Promise<void> {
    const isFresh = this.context.settings.areReadsFresh;
    const behind = (cause?: unknown) => new HttpError(503, "this node is not up to date", { cause });
    const isReached = await this.context
      .queue("read", POSITION_TIMEOUT_MS, (signal) => this.catchUp(position, signal, isFresh))
      .catch((cause) => Promise.reject(behind(cause)));
    if (!isReached) throw behind();
  }

  private async catchUp(position: string | undefined, signal: AbortSignal, isFresh = false): Promise<boolean> {
    const { context } = this;
    const { isCaughtUp } = await context.awaitReply(
      context.node.call("catchUp", { position, isFresh }, signal),
      signal,
    );
    // A node that cannot catch up may be rewinding, which returns to an earlier position.
    this.applied = isCaughtUp ? Math.max(this.applied, getSequence(position)) : 0;
    return isCaughtUp;
  }

  /** Returns a value that changes with every commit to the database, or undefined if it is too recent to be reliable. */
  private readStamp(): string | undefined {
    const { settings: { dbPath }, clock } = this.context;
    const options = { throwIfNoEntry: false };
    const stats = statSync(`${dbPath}-wal`, options) ?? statSync(dbPath, options);
    const text = `${stats?.size} ${stats?.mtimeMs}`;
    if (text !== this.stamp.text) this.stamp = { text, seenAt: clock.now() };
    return clock.now() - this.stamp.seenAt < TIMESTAMP_RESOLUTION_MS ? undefined : text;
  }

  /** Asks whether it was the application that changed the database. Only a likely write waits for a busy node. */
  private async hasCommitted(before: number, { request }: Exchange, head: ResponseHead): Promise<boolean> {
    const { context } = this;
    const ask = (signal: AbortSignal) => context.awaitReply(context.node.call("progress", null), signal);
    const isLikely = isRedirect(head) || getField(head, "set-cookie") !== undefined || this.routes.isWriting(request);
    if (!isLikely && this.overdue > 0) return false;
    const progress = await (isLikely ? this.attempt(UNLEASED_TIMEOUT_MS, ask) : this.briefly(ask));
    return progress !== undefined && progress.commits !== before;
  }

  private async confirmUnleased(): Promise<string | undefined> {
    const { context } = this;
    const confirm = (signal: AbortSignal) =>
      context.awaitReply(context.node.call("confirmUnleased", null, signal), signal);
    return (await this.attempt(UNLEASED_TIMEOUT_MS, confirm))?.position;
  }

  /** Returns undefined if the call fails, because reads continue without a node or a broker. */
  private attempt<T>(ms: number, call: (signal: AbortSignal) => Promise<T>): Promise<T | undefined> {
    return this.context.limit(ms, call).catch(() => undefined);
  }

  /** Like `attempt`, but stops waiting after `BRIEF_WAIT_MS`, and then counts the call as overdue until it ends. */
  private briefly<T>(call: (signal: AbortSignal) => Promise<T>): Promise<T | undefined> {
    return new Promise((resolve) => {
      const reply = this.attempt(POSITION_TIMEOUT_MS, call);
      const timer = setTimeout(() => {
        this.overdue++;
        void reply.then(() => this.overdue--);
        resolve(undefined);
      }, BRIEF_WAIT_MS);
      void reply.then((result) => (clearTimeout(timer), resolve(result)));
    });
  }
}

function getSequence(position: string | undefined): number {
  return position === undefined ? 0 : matchPosition(position)!.sequences[0]!;
}

function isRedirect({ status }: ResponseHead): boolean {
  return status >= 300 && status < 400 && status !== 304;
}
