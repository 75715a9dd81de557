/** Starts and supervises the embedded broker, a nats-server child process whose store is in the data directory. */
import { resolve } from "node:path";
import process from "node:process";
import { sleepUnlessAborted } from "../../core/async.ts";
import { errorMessage } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import type { NatsTls } from "../../nats/options.ts";
import { systemClock } from "../../runtime/system_runtime.ts";
import type { InspectorTarget } from "./cluster_view.ts";
import { type NatsServerBinary, requireNatsServer } from "./find_binary.ts";
import { BrokerCertificate, type CertificateFiles } from "./certificate.ts";
import { extractNatsServer, findBundledNatsServer } from "./bundled_binary.ts";
import {
  type ClusterOptions,
  formatHostPort,
  type HostPort,
  type LeafOptions,
  renderConfiguration,
  type ServerConfiguration,
  toConnectableAddress,
} from "./server_config.ts";
import { resetStoreIfCorrupt } from "./store_integrity.ts";
import { FULL_DISK_BYTES, readFreeBytes } from "../../runtime/free_space.ts";
import {
  AddressInUseError,
  createDirectoryError,
  createModeChangeError,
  createStartError,
  translateLogLine,
} from "./error_messages.ts";
import {
  type BrokerFiles,
  type BrokerMode,
  type BrokerState,
  clusterSecret,
  createBrokerDirectories,
  generateServerName,
  getBrokerFiles,
  hasStreams,
  loadOrCreatePublicKey,
  readBrokerState,
  writeBrokerState,
} from "./files.ts";
import { discoverHub } from "./leaf_node.ts";
import { stopOrphanedServers } from "./orphan_processes.ts";
import { findExitReason, isStorageFailure, type ServerLogLine, ServerLogTail } from "./log_tail.ts";
import { createListenError, describePortHolder, findStablePort, probePort, probeUnreservedPort } from "./ports.ts";
import { removeRunFiles, ServerProcess } from "./process.ts";
import { LogThrottle } from "../../core/log_throttle.ts";
import { readMemberKeys } from "./authorized_keys.ts";
import { requestReload } from "./reload_request.ts";
import { timeUntilTick } from "../../core/ticks.ts";
import { isStorageFormatSupported } from "./storage_format.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";

export const DEFAULT_LISTEN: HostPort = { host: "127.0.0.1", port: 4222 };
/** Another process can take a free port before the server binds it, so the start is retried. */
const MAX_START_ATTEMPTS = 3;
const LOG_POLL_INTERVAL_MS = 1_000;
const LOG_REPEAT_INTERVAL_MS = 600_000;
/** The number of recent log lines that are kept to explain an exit. */
const MAX_RECENT_LINES = 100;
const DISK_FULL_REASON = "no space left on the disk";
/** With less free space, a restarted broker would fail again immediately. */
const MIN_RESTART_FREE_BYTES = 8 * 1024 * 1024;
const RESTART_DELAY_MS = 100;
const MAX_RESTART_DELAY_MS = 10_000;
/** A run that lasts this long resets the restart backoff. */
const STABLE_RUN_MS = 30_000;

export interface ServerOptions {
  /** The absolute path of the data directory, `<database>-marmot`. The caller must hold its lock. */
  readonly folder: string;
  /** The path of the nats-server binary (--nats-server). */
  readonly program?: string | undefined;
  /** The client address (--listen). Defaults to 127.0.0.1:4222, or to a free port that later starts reuse. */
  readonly listen?: HostPort | undefined;
  /** The port to try without `listen`. Defaults to the one that is stored in `folder`. @internal */
  readonly previousPort?: number | undefined;
  readonly cluster?: ClusterOptions | undefined;
  readonly leaf?: LeafOptions | undefined;
  /** The address on which to accept leaf nodes. */
  readonly leafListen?: HostPort | undefined;
  /** The certificate for `listen`, `cluster` and `leafListen`. The default client address does not use TLS. */
  readonly tls?: CertificateFiles | undefined;
  /** The file of the broker's own key, which it always accepts. Defaults to the one in `folder`. @internal */
  readonly credentialsFile?: string | undefined;
  /**
   * Returns the public nkeys to accept in addition to the broker's own. Defaults to the gateway's members.
   * @internal
   */
  readonly users?: (() => readonly string[]) | undefined;
  /** Reloads the server through its system account instead of with SIGHUP. Defaults to true on Windows. @internal */
  readonly reloadsByRequest?: boolean | undefined;
  /** Cancels the start, which can take a long time. Use `stop` for a server that has started. */
  readonly signal?: AbortSignal | undefined;
}

export interface EmbeddedServer extends InspectorTarget {
  /** The permanent server name, which identifies the broker within a cluster. */
  readonly name: string;
  /** The file that contains the clients' nkey user seed. */
  readonly credentialsFile: string;
  readonly version: string;
  /** @internal */
  readonly certificate?: BrokerCertificate | undefined;
  /** The process ID, or undefined while the server is down. */
  readonly pid: number | undefined;
  /** The number of automatic restarts. */
  readonly restarts: number;
  /** Why the last attempt to restart the server has failed, until one succeeds. */
  readonly restartFailure?: string | undefined;
  /** Makes the server reload its accepted keys and certificate. The change takes effect shortly after this resolves. */
  reload(): Promise<void>;
  /** Stops the server within one second. */
  stop(): Promise<void>;
}

/**
 * Starts the embedded broker and resolves once it accepts clients. JetStream is ready at that point on a standalone
 * server, but needs a quorum in a cluster. The server is restarted whenever it exits, until `stop` is called.
 * @throws MarmotError (broker or refused) with the cause and remedy
 */
export async function startServer(options: ServerOptions, log: Log): Promise<EmbeddedServer> {
  const binary = await selectBinary(options);
  const defaults = getBrokerFiles(options.folder);
  const files = { ...defaults, credentials: options.credentialsFile ?? defaults.credentials };
  const startPlan = await prepareStart(options, files, log).catch((error: unknown) => {
    throw createDirectoryError(files, error);
  });
  const server = new SupervisedServer(binary, files, startPlan, log);
  if (options.cluster !== undefined) {
    const untested = [binary.version, startPlan.state?.serverVersion].find((version) =>
      !isStorageFormatSupported(version)
    );
    if (untested === undefined) await resetStoreIfCorrupt(files.store, options.cluster, server.certificate, log);
    else log.warn("skipping the store integrity check for an untested nats-server version", { version: untested });
  }
  const { signal } = options;
  const onAbort = () => void server.stop();
  signal?.throwIfAborted();
  signal?.addEventListener("abort", onAbort, { once: true });
  try {
    await server.start();
  } finally {
    signal?.removeEventListener("abort", onAbort);
  }
  return server;
}

/** Selects the binary given with --nats-server, then the bundled binary, then one installed on this machine. */
async function selectBinary({ program, folder }: ServerOptions): Promise<NatsServerBinary> {
  if (program !== undefined) return await requireNatsServer(resolve(program));
  const bundled = findBundledNatsServer();
  return bundled === undefined ? await requireNatsServer() : await extractNatsServer(bundled, folder);
}

/** The inputs for a start, except for the client address, which is chosen for each attempt. */
interface StartPlan {
  readonly options: ServerOptions;
  readonly configuration: Omit<ServerConfiguration, "listen">;
  readonly mode: BrokerMode;
  readonly state: BrokerState | undefined;
}

async function prepareStart(options: ServerOptions, files: BrokerFiles, log: Log): Promise<StartPlan> {
  await createBrokerDirectories(options.folder, files);
  await stopOrphanedServers(files, log);
  const state = readBrokerState(files);
  const mode = options.leaf !== undefined ? "leaf" : options.cluster !== undefined ? "cluster" : "single";
  if (state !== undefined && state.mode !== mode && (state.mode === "moved" || await hasStreams(files))) {
    throw createModeChangeError(files, state.mode, mode);
  }
  const certificate = options.tls && await BrokerCertificate.read(options.tls, options.cluster !== undefined);
  let cluster: ServerConfiguration["cluster"];
  if (options.cluster !== undefined) {
    const { secret, isNew } = await clusterSecret(files);
    cluster = { ...options.cluster, secret };
    if (isNew) {
      log.info("cluster secret generated; copy it to the same location on the other nodes", {
        file: files.clusterSecret,
      });
    }
  }
  const hub = options.leaf === undefined ? undefined : await discoverHub(options.leaf, state, options.signal);
  const serverName = state?.serverName ?? generateServerName();
  const needsOverseer = cluster !== undefined || reloadsByRequest(options);
  const overseer = needsOverseer ? await loadOrCreatePublicKey(files.systemCredentials) : undefined;
  const users = [await loadOrCreatePublicKey(files.credentials)];
  const listeners = { cluster, hub, leafListen: options.leafListen, encryptsClients: options.listen !== undefined };
  return { options, configuration: { serverName, users, overseer, certificate, ...listeners }, mode, state };
}

function reloadsByRequest(options: ServerOptions): boolean {
  return options.reloadsByRequest ?? process.platform === "win32";
}

/** Why a server process stopped: it exited, or it was stopped because it could not write to its store. */
type RunOutcome =
  | { readonly kind: "ended"; readonly how: string; readonly reason: string }
  | { readonly kind: "storage"; readonly reason: string };

class SupervisedServer implements EmbeddedServer {
  readonly name: string;
  readonly credentialsFile: string;
  readonly systemCredentialsFile: string;
  readonly version: string;
  readonly certificate: BrokerCertificate | undefined;
  readonly tls: NatsTls | undefined;
  restarts = 0;
  restartFailure: string | undefined;
  #listen = DEFAULT_LISTEN;
  #process: ServerProcess | undefined;
  #pid: number | undefined;
  #tail: ServerLogTail | undefined;
  #supervision: Promise<void> | undefined;
  #lastReloadRequest: Promise<void> = Promise.resolve();
  readonly #stopping = new AbortController();
  readonly #logThrottle = new LogThrottle(LOG_REPEAT_INTERVAL_MS);

  constructor(
    private binary: NatsServerBinary,
    private readonly files: BrokerFiles,
    private readonly startPlan: StartPlan,
    private readonly log: Log,
  ) {
    this.name = startPlan.configuration.serverName;
    this.credentialsFile = files.credentials;
    this.systemCredentialsFile = files.systemCredentials;
    this.version = binary.version;
    this.certificate = startPlan.configuration.certificate;
    this.tls = startPlan.configuration.encryptsClients ? this.certificate?.local : undefined;
  }

  get url(): string {
    return `${this.tls === undefined ? "nats" : "tls"}://${formatHostPort(toConnectableAddress(this.#listen))}`;
  }

  get pid(): number | undefined {
    return this.#process?.running ? this.#pid : undefined;
  }

  async start(): Promise<void> {
    for (let attempt = 1; this.#pid === undefined; attempt++) {
      this.#listen = await this.#chooseAddress();
      try {
        await this.#launch();
      } catch (error) {
        const canRetry = error instanceof AddressInUseError && this.startPlan.options.listen === undefined;
        if (!canRetry || attempt === MAX_START_ATTEMPTS) throw error;
      }
    }
    const { options, configuration, mode } = this.startPlan;
    const port = options.listen === undefined ? this.#listen.port : this.startPlan.state?.port;
    writeBrokerState(this.files, {
      serverName: configuration.serverName,
      serverVersion: this.version,
      mode,
      port,
      hubDomain: configuration.hub?.domain,
      hubMaxPayload: configuration.hub?.maxPayload,
    });
    this.log.info("embedded broker started", { url: this.url, version: this.version, pid: this.pid });
    this.#supervision = this.#supervise();
    void this.certificate?.follow(() => this.reload(), this.log, this.#stopping.signal);
  }

  async stop(): Promise<void> {
    this.#stopping.abort();
    await this.#process?.stop();
    await this.#supervision;
    // The supervisor may have launched another process while the first one was stopping.
    await this.#process?.stop();
  }

  async #chooseAddress(): Promise<HostPort> {
    const requested = this.startPlan.options.listen;
    const previousPort = this.startPlan.options.previousPort ?? this.startPlan.state?.port;
    const preferred = requested ?? { ...DEFAULT_LISTEN, port: previousPort ?? DEFAULT_LISTEN.port };
    const state = requested === undefined ? await probeUnreservedPort(preferred) : await probePort(preferred);
    if (state === "free") return preferred;
    const holder = state === "EADDRINUSE" ? await describePortHolder(preferred) : "";
    if (requested !== undefined || state !== "EADDRINUSE") throw createListenError(preferred, state, holder);
    const free = { ...preferred, port: await findStablePort(preferred.host) };
    const fields = { busy: formatHostPort(preferred), holder, now: formatHostPort(free) };
    if (previousPort === undefined) {
      this.log.info("default port is in use; embedded broker is using a different port", fields);
    } else this.log.warn("embedded broker's previous port is in use; other nodes must use its new address", fields);
    return free;
  }

  /** Starts one server process and waits until it is ready. Throws MarmotError if it fails to start. */
  async #launch(): Promise<void> {
    await removeRunFiles(this.files);
    const users = this.#listUsers().join();
    this.#configure();
    const tail = new ServerLogTail(this.files.log);
    const child = ServerProcess.start(this.binary.path, this.files);
    const lines: ServerLogLine[] = [];
    this.#process = child;
    this.#tail = tail;
    try {
      const onSlowStart = (ms: number) => void this.#logSlowStart(tail, lines, ms);
      this.#pid = await child.waitUntilReady(this.files, this.#stopping.signal, onSlowStart);
      // A starting server cannot be reloaded, so it may have missed a revocation.
      if (this.#listUsers().join() !== users) await this.reload();
    } catch (error) {
      await child.stop();
      this.#stopping.signal.throwIfAborted();
      const reason = findExitReason([...lines, ...await tail.read()], child.output);
      const { cluster } = this.startPlan.options;
      throw createStartError(reason === "" ? errorMessage(error) : reason, this.files, this.#listen, cluster?.listen);
    }
  }

  #listUsers(): string[] {
    const { configuration, options } = this.startPlan;
    const members = options.users?.() ?? readMemberKeys(options.folder);
    return [...new Set([...configuration.users, ...members])];
  }

  #configure(): void {
    const config = { ...this.startPlan.configuration, users: this.#listUsers(), listen: this.#listen };
    writeFileAtomic(this.files.configuration, renderConfiguration(this.files, config));
  }

  async reload(): Promise<void> {
    this.#configure();
    // A server that is down reads the configuration when it starts.
    if (this.pid === undefined) return;
    if (!reloadsByRequest(this.startPlan.options)) return void process.kill(this.pid, "SIGHUP");
    // Requests must not overlap, because a reload rejects the logins that are in progress.
    const request = () => requestReload(this);
    await (this.#lastReloadRequest = this.#lastReloadRequest.then(request, request));
  }

  /** Logs the progress of a slow start, and appends the server's new log lines to `lines`. */
  async #logSlowStart(tail: ServerLogTail, lines: ServerLogLine[], ms: number): Promise<void> {
    lines.push(...await tail.read().catch(() => []));
    lines.splice(0, lines.length - MAX_RECENT_LINES);
    this.log.info("embedded broker is still starting; recovering stored changes", {
      seconds: Math.round(ms / 1000),
      server: lines.at(-1)?.text,
    });
  }

  /** Restarts the server whenever it exits, until `stop` is called. */
  async #supervise(): Promise<void> {
    let delay = RESTART_DELAY_MS;
    while (!this.#stopping.signal.aborted) {
      const started = performance.now();
      const run = this.#process;
      const outcome = run === undefined ? undefined : await this.#watch(run);
      // `stop` may have ended the process while its log was being read.
      if (outcome === undefined || this.#stopping.signal.aborted) return;
      if (performance.now() - started > STABLE_RUN_MS) delay = RESTART_DELAY_MS;
      if (outcome.kind === "storage") {
        this.log.error(
          "embedded broker cannot store changes; it will restart when the disk is writable again",
          { folder: this.files.folder, reason: outcome.reason },
        );
      } else {
        this.log.error("embedded broker exited; restarting", {
          how: outcome.how,
          reason: outcome.reason === "" ? undefined : outcome.reason,
        });
      }
      delay = await this.#restart(delay);
    }
  }

  /** Retries with backoff until the server runs or `stop` is called. Returns the delay for the next restart. */
  async #restart(firstDelay: number): Promise<number> {
    const downSince = performance.now();
    let delay = firstDelay;
    while (await sleepUnlessAborted(systemClock, delay, this.#stopping.signal)) {
      delay = Math.min(delay * 2, MAX_RESTART_DELAY_MS);
      if (readFreeBytes(this.files.folder) < MIN_RESTART_FREE_BYTES) {
        this.restartFailure = DISK_FULL_REASON;
        continue;
      }
      try {
        await stopOrphanedServers(this.files, this.log);
        // The cache that holds the binary can be emptied at any time.
        this.binary = await selectBinary(this.startPlan.options);
        await this.#launch();
        this.restarts++;
        this.restartFailure = undefined;
        const downMs = Math.round(performance.now() - downSince);
        this.log.info("embedded broker restarted", { url: this.url, pid: this.pid, downMs });
        break;
      } catch (error) {
        if (this.#stopping.signal.aborted) break;
        this.restartFailure = errorMessage(error);
        this.log.warn("cannot restart the embedded broker; retrying", { reason: this.restartFailure, waitMs: delay });
      }
    }
    return delay;
  }

  /** Monitors a process until it exits or its storage fails. Returns undefined if `stop` was called. */
  async #watch(run: ServerProcess): Promise<RunOutcome | undefined> {
    const lines: ServerLogLine[] = [];
    for (;;) {
      await sleepUnlessAborted(systemClock, timeUntilTick(performance.now(), LOG_POLL_INTERVAL_MS), run.exitSignal);
      if (this.#stopping.signal.aborted) return undefined;
      const newLines = await this.#tail?.read().catch(() => []) ?? [];
      this.#forwardLogLines(newLines);
      // The server's log may be on the full disk.
      const failure = newLines.find(isStorageFailure)?.text ??
        (readFreeBytes(this.files.folder) < FULL_DISK_BYTES ? DISK_FULL_REASON : undefined);
      if (failure !== undefined) {
        await run.stop();
        return { kind: "storage", reason: failure };
      }
      lines.splice(0, lines.length, ...[...lines, ...newLines].slice(-MAX_RECENT_LINES));
      if (!run.running) {
        return { kind: "ended", how: await run.exited, reason: findExitReason(lines, run.output) };
      }
    }
  }

  #forwardLogLines(lines: readonly ServerLogLine[]): void {
    for (const line of lines) {
      const entry = translateLogLine(line, this.files);
      if (entry === undefined || !this.#logThrottle.shouldLog(entry.message + line.text, performance.now())) continue;
      this.log[entry.level](entry.message, { server: line.text });
    }
  }
}
