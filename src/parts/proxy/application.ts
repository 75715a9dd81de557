/** Tracks whether the application answers, and holds requests while it starts. */
import { isIP } from "node:net";
import { Connection } from "../../channel/connection.ts";
import { sleepUnlessAborted } from "../../core/async.ts";
import type { ApplicationState } from "../../core/proxy_report.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import { isLoopback } from "../../http/auth.ts";
import { connectBunSocket, HAS_BUN_SOCKETS } from "./bun_socket.ts";
import { connectDenoSocket, HAS_DENO_SOCKETS } from "./deno_socket.ts";
import { HttpError, readResponseHead, toBytes } from "./http.ts";
import { connectRepeatedly } from "./repeated_connect.ts";
import type { ProxySettings } from "./settings.ts";

export const HEALTH_PATH = "/.marmot/health";
const HAS_CHEAP_SOCKETS = HAS_DENO_SOCKETS || HAS_BUN_SOCKETS;
/** How long an application counts as starting, and how long a request that arrives in that time waits for it. */
const START_MS = 30_000;
/** How long requests wait for an application that has stopped listening, or for the lease that lets it start. */
const RESTART_MS = 5_000;
const CONNECT_INTERVAL_MS = 50;
/** An application that has answered nothing for this long is probed, and is hung after as long again. */
const SILENCE_MS = 10_000;
/** How long reads go to the address that the target's name had, as they also do on a reused connection. */
const RESOLVED_MS = 5_000;
/** Applications log or mail each server error, so a probe that gets one is not repeated sooner. */
const ERROR_INTERVAL_MS = 1_000;
/** The path of --proxy-ready is meant to fail during a start, and requests are waiting for its success. */
const READY_INTERVAL_MS = 250;
const DEFAULT_HOST = "localhost";

export const APPLICATION_PROBLEMS: Record<Exclude<ApplicationState, "up">, string> = {
  starting: "the application has not answered yet",
  down: "the application is not accepting connections",
  hung: "the application is not answering",
  standby: "this node is a standby",
};

/** The application has not seen the request. */
class RefusedError extends HttpError {
  constructor(problem: string, cause?: unknown) {
    super(503, problem, { cause });
  }
}

/** A response to the probe that keeps requests from a new process. */
export interface StartError {
  /** Continues a sentence whose subject is the process. */
  readonly reason: string;
  /** True if the status shows a broken release, so that waiting for another one is useless. */
  readonly isFinal: boolean;
  readonly retryAt: number;
}

export interface ApplicationHooks {
  readonly onChange?: (previous: ApplicationState) => void;
  /** Runs once a new process has answered the probe, while requests are still held. */
  readonly beforeServing?: () => Promise<void>;
}

export class ApplicationMonitor {
  /** Set if an unchecked process has failed the latest probe. */
  startError: StartError | undefined;
  /**
   * With --restart or --proxy-ready, a process gets requests only after it has passed a probe, and until it is about
   * to stop.
   */
  private process: "unchecked" | "serving" | "stopping" = "serving";
  /** Changes whenever another process may be listening, for which an earlier probe proves nothing. */
  private generation = 0;
  private current: ApplicationState = "starting";
  private startedAt: number;
  private answeredAt = -Infinity;
  /** Until this time, requests wait for an application that is down or on standby. */
  private expectedUntil = -Infinity;
  /** Set if the latest attempt to connect failed. */
  private refusal: RefusedError | undefined;
  /** A name that the application accepts. Some frameworks report any other one as an attack. */
  private host = DEFAULT_HOST;
  private resolved: { readonly address: string; readonly until: number } | undefined;
  private reconnecting: Promise<void> | undefined;
  private probing: { readonly done: Promise<void>; readonly since: number; connection?: Connection } | undefined;
  private readonly stopped = new AbortController();

  constructor(
    private readonly settings: Pick<ProxySettings, "target" | "readyPath">,
    private readonly clock: Clock,
    private hooks: ApplicationHooks = {},
  ) {
    const { host } = settings.target;
    this.startedAt = clock.now();
    if (isIP(host) !== 0) this.resolved = { address: host, until: Infinity };
    this.requireReadiness();
  }

  get state(): ApplicationState {
    return this.current;
  }

  /** Why the application gets no requests, in words for a client. */
  get problem(): string | undefined {
    if (this.current === "up") return undefined;
    const isUnready = this.startError !== undefined && this.current !== "standby";
    return isUnready ? "the application is not ready" : APPLICATION_PROBLEMS[this.current];
  }

  /** The same with its cause, for the operator, if a probe has failed. */
  get notReady(): string | undefined {
    return this.startError && `the application is not ready: it ${this.startError.reason}`;
  }

  setStandby(isStandby: boolean): void {
    if (!isStandby) this.startedAt = this.clock.now();
    this.requireReadiness();
    this.change(isStandby ? "standby" : "starting");
  }

  /** Call it when the proxy begins to listen. A standby may then be about to get the lease. */
  expectStart(): void {
    if (this.current === "standby") this.expectedUntil = this.clock.now() + RESTART_MS;
  }

  /** Holds new requests until another process serves them. */
  hold(process: "unchecked" | "stopping"): void {
    const isNewStart = this.process !== "unchecked";
    this.forgetProcess(process);
    if (!isNewStart || this.current === "standby") return;
    this.startedAt = this.clock.now();
    this.expectedUntil = this.startedAt + START_MS;
    this.change("starting");
  }

  /** Ends a hold as at the first start, which waits for a probe only with --proxy-ready. */
  release(): void {
    this.hold("unchecked");
    if (this.settings.readyPath === undefined) this.process = "serving";
  }

  /** Ends all waits and probes. */
  stop(): void {
    this.stopped.abort();
    this.probing?.connection?.destroy();
  }

  /**
   * @param sends what the connection will carry to the application. A few kilobytes of body count as "heads".
   * @param isLeased true if the request has the lease, so that other writes may be waiting for it
   * @throws HttpError (503)
   */
  connect(sends: "heads" | "bodies" = "bodies", isLeased = false): Promise<Connection> {
    if (this.process === "serving") return this.open(sends, isLeased);
    return Promise.reject(new RefusedError(this.startError === undefined ? APPLICATION_PROBLEMS.down : this.problem!));
  }

  /** Like `connect`, but also to a process that gets no requests yet. */
  async open(sends: "heads" | "bodies", isLeased = false): Promise<Connection> {
    const { target } = this.settings;
    const attempt = () => sends === "heads" && HAS_CHEAP_SOCKETS ? this.openCheaply() : Connection.open(target, true);
    try {
      const connection = await (isLeased && isLoopback(target) ? connectRepeatedly(attempt) : attempt());
      this.refusal = undefined;
      return connection;
    } catch (cause) {
      this.requireReadiness();
      this.recordFailure("down");
      throw this.refusal = new RefusedError(APPLICATION_PROBLEMS.down, cause);
    }
  }

  /** @param host the request's Host header, if the application accepted it */
  recordAnswer(host?: string): void {
    this.answeredAt = this.clock.now();
    this.host = host ?? this.host;
    if (this.current !== "standby" && this.process === "serving") this.change("up");
  }

  /** @throws HttpError (503) if this node remains a standby */
  async waitUntilActive(): Promise<void> {
    while (this.current === "standby") {
      if (!this.mayWait(-Infinity)) throw new HttpError(503, APPLICATION_PROBLEMS.standby);
      await sleepUnlessAborted(this.clock, CONNECT_INTERVAL_MS, this.stopped.signal);
    }
  }

  /** Runs `action`, and repeats it if its `connect` fails while the application starts or restarts. */
  async whenAccepting<T>(action: () => Promise<T>): Promise<T> {
    const limit = this.clock.now() + START_MS;
    const deadline = this.current === "starting" ? limit : -Infinity;
    // A further start, as at the end of a maintenance, does not extend the wait.
    const mayWait = () => this.clock.now() < limit && this.mayWait(deadline);
    for (;;) {
      while ((this.refusal !== undefined || this.process !== "serving") && mayWait()) {
        await (this.reconnecting ??= this.reconnect().finally(() => this.reconnecting = undefined));
      }
      try {
        return await action();
      } catch (error) {
        if (!(error instanceof RefusedError) || !mayWait()) throw error;
      }
    }
  }

  /** Updates the state, with a probe unless the application has answered recently. Call it regularly. */
  async check(): Promise<void> {
    if (this.current === "standby" || this.stopped.signal.aborted) return;
    const now = this.clock.now();
    if (this.process === "stopping" || now < (this.startError?.retryAt ?? -Infinity)) return;
    if (this.probing !== undefined && now - this.probing.since >= SILENCE_MS) {
      if (this.answeredAt < this.probing.since) this.recordFailure("hung");
      this.probing.connection?.destroy();
    } else if (this.current !== "up" || now - this.answeredAt >= SILENCE_MS) {
      this.probing ??= { since: now, done: this.probe(now).finally(() => this.probing = undefined) };
      if (this.current !== "up") await this.probing.done;
    }
  }

  /** Tests whether the application listens, without a request. */
  async isListening(): Promise<boolean> {
    return await this.connect().then((connection) => (connection.end(), true), () => false);
  }

  /** A server that closes its connections needs a new one for every read. */
  private async openCheaply(): Promise<Connection> {
    const { resolved, settings: { target } } = this;
    if (resolved !== undefined && this.clock.now() < resolved.until) {
      try {
        const connect = HAS_BUN_SOCKETS ? connectBunSocket : connectDenoSocket;
        return new Connection(await connect(resolved.address, target.port));
      } catch (error) {
        // A name may have another address now.
        if (resolved.address === target.host) throw error;
      }
    }
    const connection = await Connection.open(target, true);
    const address = connection.remoteAddress;
    this.resolved = address === undefined ? undefined : { address, until: this.clock.now() + RESOLVED_MS };
    return connection;
  }

  private forgetProcess(next: "unchecked" | "stopping"): void {
    this.process = next;
    this.startError = undefined;
    this.generation++;
  }

  /** Call it when the next process to listen may be a new one, whoever starts it. */
  private requireReadiness(): void {
    if (this.settings.readyPath !== undefined && this.process !== "stopping") this.forgetProcess("unchecked");
  }

  /** For HEALTH_PATH, a 404 counts as an answer. Unlike a page of the site, it is unlikely to be slow or to write. */
  private async probe(since: number): Promise<void> {
    // `open` records its failure.
    const connection = await this.open("bodies").catch(() => undefined);
    if (connection === undefined) return;
    this.probing!.connection = connection;
    const { generation } = this;
    const readyPath = this.process === "unchecked" ? this.settings.readyPath : undefined;
    // Readiness must not depend on the name that the latest visitor has sent.
    const host = readyPath === undefined ? this.host : DEFAULT_HOST;
    const fields = `Host: ${host}\r\nUser-Agent: Marmot\r\nConnection: close\r\n`;
    void connection.write(toBytes(`GET ${readyPath ?? HEALTH_PATH} HTTP/1.1\r\n${fields}\r\n`));
    const head = await readResponseHead(connection, "GET").catch(() => undefined);
    if (head !== undefined && generation === this.generation) await this.recordProbe(head.status);
    else if (head === undefined && this.answeredAt < since && this.current !== "hung") {
      this.requireReadiness();
      this.recordFailure("down");
    }
    await closeProbe(connection);
  }

  private async recordProbe(status: number): Promise<void> {
    const { generation } = this;
    if (this.process === "unchecked") {
      this.startError = findStartError(status, this.settings.readyPath, this.clock.now());
      if (this.startError !== undefined) return this.recordFailure("down");
      await this.hooks.beforeServing?.();
      if (generation === this.generation && this.process === "unchecked") this.process = "serving";
    }
    this.recordAnswer();
  }

  private async reconnect(): Promise<void> {
    if (await sleepUnlessAborted(this.clock, CONNECT_INTERVAL_MS, this.stopped.signal)) await this.isListening();
  }

  private mayWait(deadline: number): boolean {
    return !this.stopped.signal.aborted && this.clock.now() < Math.max(deadline, this.expectedUntil);
  }

  private recordFailure(state: "down" | "hung"): void {
    const now = this.clock.now();
    if (this.current === "standby" || this.stopped.signal.aborted) return;
    if (this.current === "starting" && now - this.startedAt < START_MS) return;
    if (this.current === "up" || this.current === "hung") this.expectedUntil = now + RESTART_MS;
    this.change(state);
  }

  private change(state: ApplicationState): void {
    const previous = this.current;
    this.current = state;
    if (state !== previous) this.hooks.onChange?.(previous);
  }
}

function findStartError(status: number, readyPath: string | undefined, now: number): StartError | undefined {
  if (readyPath !== undefined) {
    if (status >= 200 && status < 300) return undefined;
    const reason = `answers GET ${readyPath} (--proxy-ready) with status ${status} instead of 2xx`;
    return { reason, isFinal: false, retryAt: now + READY_INTERVAL_MS };
  }
  if (status < 500) return undefined;
  const reason = `answers GET ${HEALTH_PATH} with status ${status} instead of one below 500`;
  // Servers answer with 502 or 503 while they start.
  return { reason, isFinal: status === 500, retryAt: now + ERROR_INTERVAL_MS };
}

/** Closing with unread data would reset the connection, which applications log as an error. */
export async function closeProbe(connection: Connection): Promise<void> {
  connection.endWriting();
  while (await connection.read() !== undefined);
  connection.destroy();
}
