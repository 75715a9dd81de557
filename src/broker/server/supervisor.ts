/** Starts and supervises the embedded broker, a nats-server child process whose store is in the data directory. */
import { resolve } from "node:path";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import type { NatsTls } from "../../nats/options.ts";
import { type NatsServerBinary, requireNatsServer } from "./find_binary.ts";
import { type CertificateFiles, OwnCertificate } from "./certificate.ts";
import { embeddedNatsServer, unpackNatsServer } from "./bundled_binary.ts";
import {
  type ClusterOptions,
  type Configuration,
  configurationText,
  type HostPort,
  hostPort,
  type LeafOptions,
  reachable,
} from "./server_config.ts";
import { mendStore } from "./store_integrity.ts";
import { hasRoom, isFull } from "./disk_space.ts";
import { AddressTakenError, explainStart, modeChanged, noteworthy } from "./error_messages.ts";
import {
  type BrokerFiles,
  brokerFiles,
  type BrokerMode,
  type BrokerState,
  clusterSecret,
  hasStreams,
  makeFolders,
  newServerName,
  publicKeyOf,
  readState,
  writeConfiguration,
  writeState,
} from "./files.ts";
import { findHub } from "./leaf_node.ts";
import { endLeftovers } from "./orphan_processes.ts";
import { isStorageFailure, lastError, type ServerLine, ServerLogTail } from "./log_tail.ts";
import { addressRefused, freePort, portHolder, probePort } from "./ports.ts";
import { removeRunFiles, ServerProcess } from "./process.ts";
import { Repetitions } from "../../core/log_throttle.ts";
import { memberKeys } from "./authorized_keys.ts";
import { isStorageFormatSupported } from "./storage_format.ts";

export const DEFAULT_LISTEN: HostPort = { host: "127.0.0.1", port: 4222 };
/** Another process can take a free port before the server binds it, so the start is retried. */
const START_ATTEMPTS = 3;
const LOG_POLL_MS = 1_000;
const SAME_LINE_QUIET_MS = 600_000;
/** The number of recent log lines that are kept to explain an exit. */
const LINES_KEPT = 100;
const FULL = "no space left on the disk";
const RESTART_DELAY_MS = 100;
const RESTART_DELAY_MAX_MS = 10_000;
/** A run that lasts this long resets the restart backoff. */
const GOOD_RUN_MS = 30_000;

export interface ServerOptions {
  /** The absolute path of the data directory, `<database>-marmot`. The caller must hold its lock. */
  readonly folder: string;
  /** The path of the nats-server binary (--nats-server). */
  readonly program?: string | undefined;
  /** The client address (--listen). Defaults to 127.0.0.1:4222, or to a free port that later starts reuse. */
  readonly listen?: HostPort | undefined;
  readonly cluster?: ClusterOptions | undefined;
  readonly leaf?: LeafOptions | undefined;
  /** The address on which to accept leaf nodes. */
  readonly leafListen?: HostPort | undefined;
  /** The certificate for `listen`, `cluster` and `leafListen`. The default client address does not use TLS. */
  readonly tls?: CertificateFiles | undefined;
  /** Returns the public nkeys to accept in addition to the broker's own. Defaults to the gateway's members. */
  readonly users?: (() => readonly string[]) | undefined;
  /** Cancels the start, which can take a long time. Use `stop` for a server that has started. */
  readonly signal?: AbortSignal | undefined;
}

export interface EmbeddedServer {
  /** The permanent server name, which identifies the broker within a cluster. */
  readonly name: string;
  /** The URL for local clients. It does not change when the server is restarted. */
  readonly url: string;
  /** The file that contains the clients' nkey user seed. */
  readonly credentialsFile: string;
  /** The file that contains the nkey seed of the system account's user, which can query the whole cluster. */
  readonly overseerFile: string;
  readonly version: string;
  readonly certificate?: OwnCertificate | undefined;
  /** The TLS options for local clients, or undefined if they do not use TLS. */
  readonly tls?: NatsTls | undefined;
  /** The process ID, or undefined while the server is down. */
  readonly pid: number | undefined;
  /** The number of automatic restarts. */
  readonly restarts: number;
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
  const binary = await serverProgram(options);
  const files = brokerFiles(options.folder);
  const prepared = await prepare(options, files, log).catch((error: unknown) => {
    if (error instanceof MarmotError) throw error;
    throw new MarmotError(
      `Cannot start the embedded broker: ${files.folder} is not usable: ${text(error)}. ` +
        "Make sure that this user can write to it and that its disk has free space.",
      EXIT.broker,
      { cause: error },
    );
  });
  const server = new SupervisedServer(binary, files, prepared, log);
  if (options.cluster !== undefined) {
    const untested = [binary.version, prepared.state?.serverVersion].find((version) =>
      !isStorageFormatSupported(version)
    );
    if (untested === undefined) await mendStore(files.store, options.cluster, server.certificate, log);
    else log.warn("skipping the store integrity check for an untested nats-server version", { version: untested });
  }
  const { signal } = options;
  const end = () => void server.stop();
  signal?.throwIfAborted();
  signal?.addEventListener("abort", end, { once: true });
  try {
    await server.start();
  } finally {
    signal?.removeEventListener("abort", end);
  }
  return server;
}

/** Selects the binary given with --nats-server, then the bundled binary, then one installed on this machine. */
async function serverProgram({ program, folder }: ServerOptions): Promise<NatsServerBinary> {
  if (program !== undefined) return await requireNatsServer(resolve(program));
  const embedded = embeddedNatsServer();
  return embedded === undefined ? await requireNatsServer() : await unpackNatsServer(embedded, folder);
}

/** The inputs for a start, except for the client address, which is chosen for each attempt. */
interface Prepared {
  readonly options: ServerOptions;
  readonly configuration: Omit<Configuration, "listen">;
  readonly mode: BrokerMode;
  readonly state: BrokerState | undefined;
}

async function prepare(options: ServerOptions, files: BrokerFiles, log: Log): Promise<Prepared> {
  await makeFolders(options.folder, files);
  await endLeftovers(files, log);
  const state = await readState(files);
  const mode = options.leaf !== undefined ? "leaf" : options.cluster !== undefined ? "cluster" : "single";
  if (state !== undefined && state.mode !== mode && (state.mode === "moved" || await hasStreams(files))) {
    throw modeChanged(files, state.mode, mode);
  }
  const certificate = options.tls && await OwnCertificate.read(options.tls, options.cluster !== undefined);
  let cluster: Configuration["cluster"];
  if (options.cluster !== undefined) {
    const { secret, made } = await clusterSecret(files);
    cluster = { ...options.cluster, secret };
    if (made) {
      log.info("cluster secret generated; copy it to the same location on the other nodes", {
        file: files.clusterSecret,
      });
    }
  }
  const hub = options.leaf === undefined ? undefined : await findHub(options.leaf, state, options.signal);
  const serverName = state?.serverName ?? newServerName();
  const overseer = cluster && await publicKeyOf(files.overseer);
  const users = [await publicKeyOf(files.credentials)];
  const listeners = { cluster, hub, leafListen: options.leafListen, encryptsClients: options.listen !== undefined };
  return { options, configuration: { serverName, users, overseer, certificate, ...listeners }, mode, state };
}

/** Why a server process stopped: it exited, or it was stopped because it could not write to its store. */
type RunEnd =
  | { readonly kind: "ended"; readonly how: string; readonly reason: string }
  | { readonly kind: "storage"; readonly reason: string };

class SupervisedServer implements EmbeddedServer {
  readonly name: string;
  readonly credentialsFile: string;
  readonly overseerFile: string;
  readonly version: string;
  readonly certificate: OwnCertificate | undefined;
  readonly tls: NatsTls | undefined;
  restarts = 0;
  #listen = DEFAULT_LISTEN;
  #process: ServerProcess | undefined;
  #pid: number | undefined;
  #tail: ServerLogTail | undefined;
  #supervision: Promise<void> | undefined;
  readonly #stopping = new AbortController();
  readonly #repetitions = new Repetitions(SAME_LINE_QUIET_MS);

  constructor(
    private readonly binary: NatsServerBinary,
    private readonly files: BrokerFiles,
    private readonly prepared: Prepared,
    private readonly log: Log,
  ) {
    this.name = prepared.configuration.serverName;
    this.credentialsFile = files.credentials;
    this.overseerFile = files.overseer;
    this.version = binary.version;
    this.certificate = prepared.configuration.certificate;
    this.tls = prepared.configuration.encryptsClients ? this.certificate?.local : undefined;
  }

  get url(): string {
    return `${this.tls === undefined ? "nats" : "tls"}://${hostPort(reachable(this.#listen))}`;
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
        const again = error instanceof AddressTakenError && this.prepared.options.listen === undefined;
        if (!again || attempt === START_ATTEMPTS) throw error;
      }
    }
    const { options, configuration, mode } = this.prepared;
    const port = options.listen === undefined ? this.#listen.port : this.prepared.state?.port;
    writeState(this.files, {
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
    const asked = this.prepared.options.listen;
    const before = this.prepared.state?.port;
    const wanted = asked ?? { ...DEFAULT_LISTEN, port: before ?? DEFAULT_LISTEN.port };
    const state = await probePort(wanted);
    if (state === "free") return wanted;
    const holder = state === "EADDRINUSE" ? await portHolder(wanted) : "";
    if (asked !== undefined || state !== "EADDRINUSE") throw addressRefused(wanted, state, holder);
    const free = { ...wanted, port: await freePort(wanted.host) };
    const fields = { busy: hostPort(wanted), holder, now: hostPort(free) };
    if (before === undefined) {
      this.log.info("default port is in use; embedded broker is using a different port", fields);
    } else this.log.warn("embedded broker's previous port is in use; other nodes must use its new address", fields);
    return free;
  }

  /** Starts one server process and waits until it is ready. Throws MarmotError if it fails to start. */
  async #launch(): Promise<void> {
    await removeRunFiles(this.files);
    const users = this.#users().join();
    this.#configure();
    const tail = await ServerLogTail.atEnd(this.files.log);
    const started = ServerProcess.start(this.binary.path, this.files);
    const lines: ServerLine[] = [];
    this.#process = started;
    this.#tail = tail;
    try {
      const waiting = (ms: number) => void this.#sayStarting(tail, lines, ms);
      this.#pid = await started.ready(this.files, this.#stopping.signal, waiting);
      // A starting server cannot be reloaded, so it may have missed a revocation.
      if (this.#users().join() !== users) await this.reload();
    } catch (error) {
      await started.stop();
      this.#stopping.signal.throwIfAborted();
      const reason = lastError([...lines, ...await tail.read()], started.output);
      const { cluster } = this.prepared.options;
      throw explainStart(reason === "" ? text(error) : reason, this.files, this.#listen, cluster?.listen);
    }
  }

  #users(): string[] {
    const { configuration, options } = this.prepared;
    const members = options.users?.() ?? memberKeys(options.folder);
    return [...new Set([...configuration.users, ...members])];
  }

  #configure(): void {
    const wanted = { ...this.prepared.configuration, users: this.#users(), listen: this.#listen };
    writeConfiguration(this.files, configurationText(this.files, wanted));
  }

  reload(): Promise<void> {
    return Promise.try(() => {
      this.#configure();
      // A server that is down reads the configuration when it starts.
      if (this.pid !== undefined) process.kill(this.pid, "SIGHUP");
    });
  }

  /** Logs the progress of a slow start, and appends the server's new log lines to `lines`. */
  async #sayStarting(tail: ServerLogTail, lines: ServerLine[], ms: number): Promise<void> {
    lines.push(...await tail.read().catch(() => []));
    lines.splice(0, lines.length - LINES_KEPT);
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
      const end = run === undefined ? undefined : await this.#watch(run);
      if (end === undefined) return;
      if (performance.now() - started > GOOD_RUN_MS) delay = RESTART_DELAY_MS;
      if (end.kind === "storage") {
        this.log.error(
          "embedded broker cannot store changes; it will restart when the disk is writable again",
          { folder: this.files.folder, reason: end.reason },
        );
      } else {
        this.log.error("embedded broker exited; restarting", {
          how: end.how,
          reason: end.reason === "" ? undefined : end.reason,
        });
      }
      delay = await this.#restart(delay);
    }
  }

  /** Retries with backoff until the server runs or `stop` is called. Returns the delay for the next restart. */
  async #restart(firstDelay: number): Promise<number> {
    const down = performance.now();
    let delay = firstDelay;
    while (await pause(delay, this.#stopping.signal)) {
      delay = Math.min(delay * 2, RESTART_DELAY_MAX_MS);
      if (!await hasRoom(this.files.folder)) continue;
      try {
        await endLeftovers(this.files, this.log);
        await this.#launch();
        this.restarts++;
        const downMs = Math.round(performance.now() - down);
        this.log.info("embedded broker restarted", { url: this.url, pid: this.pid, downMs });
        break;
      } catch (error) {
        if (this.#stopping.signal.aborted) break;
        this.log.warn("cannot restart the embedded broker; retrying", {
          reason: text(error),
          waitMs: delay,
        });
      }
    }
    return delay;
  }

  /** Monitors a process until it exits or its storage fails. Returns undefined if `stop` was called. */
  async #watch(run: ServerProcess): Promise<RunEnd | undefined> {
    const lines: ServerLine[] = [];
    for (;;) {
      await pause(LOG_POLL_MS, run.gone);
      if (this.#stopping.signal.aborted) return undefined;
      const fresh = await this.#tail?.read().catch(() => []) ?? [];
      this.#tell(fresh);
      const failure = fresh.find(isStorageFailure)?.text ?? (await isFull(this.files.folder) ? FULL : undefined);
      if (failure !== undefined) {
        await run.stop();
        return { kind: "storage", reason: failure };
      }
      lines.splice(0, lines.length, ...[...lines, ...fresh].slice(-LINES_KEPT));
      if (!run.running) return { kind: "ended", how: (await run.ended).how, reason: lastError(lines, run.output) };
    }
  }

  #tell(lines: readonly ServerLine[]): void {
    for (const line of lines) {
      const note = noteworthy(line, this.files);
      if (note === undefined || !this.#repetitions.isNew(note.message + line.text, performance.now())) continue;
      this.log[note.level](note.message, { server: line.text });
    }
  }
}

/** Sleeps and returns true, or returns false as soon as the signal is aborted. */
async function pause(ms: number, signal: AbortSignal): Promise<boolean> {
  return await sleep(ms, true, { signal }).catch(() => false);
}

function text(error: unknown): string {
  return errorMessage(error);
}
