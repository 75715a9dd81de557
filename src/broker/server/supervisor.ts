/** The embedded broker: a nats-server as a child process, with its store beside the database. */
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
/** a port that was free a moment ago may be taken by the time the server listens */
const START_ATTEMPTS = 3;
const LOG_POLL_MS = 1_000;
const SAME_LINE_QUIET_MS = 600_000;
/** of its log, to find out why it ended */
const LINES_KEPT = 100;
const FULL = "no space left on the disk";
const RESTART_DELAY_MS = 100;
const RESTART_DELAY_MAX_MS = 10_000;
/** a run this long was a good one: the next restart is quick again */
const GOOD_RUN_MS = 30_000;

export interface ServerOptions {
  /** `<database>-marmot`, absolute; its lock is held by the caller */
  readonly folder: string;
  /** --nats-server */
  readonly program?: string | undefined;
  /** --listen; default: 127.0.0.1:4222, or a free port when that one is busy, the same at each start */
  readonly listen?: HostPort | undefined;
  readonly cluster?: ClusterOptions | undefined;
  readonly leaf?: LeafOptions | undefined;
  /** where leaf nodes of others connect */
  readonly leafListen?: HostPort | undefined;
  /** for what `listen`, `cluster` and `leafListen` open; the default address stays without */
  readonly tls?: CertificateFiles | undefined;
  /** public nkeys that are let in besides its own; by default those of the door's members */
  readonly users?: (() => readonly string[]) | undefined;
  /** ends a start, which may take long; a server that runs is ended by its `stop` */
  readonly signal?: AbortSignal | undefined;
}

export interface EmbeddedServer {
  /** the same for ever; other brokers of a cluster know it by that */
  readonly name: string;
  /** where this machine's clients reach it; stays the same over restarts */
  readonly url: string;
  /** an nkey user seed */
  readonly credentialsFile: string;
  /** that of the user who may ask about the whole cluster */
  readonly overseerFile: string;
  readonly version: string;
  readonly certificate?: OwnCertificate | undefined;
  /** for connections of this machine; undefined where clients are not encrypted */
  readonly tls?: NatsTls | undefined;
  /** its process; undefined while it is down */
  readonly pid: number | undefined;
  /** how often it was started again */
  readonly restarts: number;
  /** Makes it let in the members of the door as they are now; it takes a moment to know them. */
  reload(): Promise<void>;
  /** Ends it, within a second. */
  stop(): Promise<void>;
}

/**
 * Resolves when it accepts clients (a single one has JetStream ready then; a cluster's comes with its majority). From
 * then on it is started again whenever it ends, until `stop`.
 * @throws MarmotError (broker, or refused) that says what to do
 */
export async function startServer(options: ServerOptions, log: Log): Promise<EmbeddedServer> {
  const binary = await serverProgram(options);
  const files = brokerFiles(options.folder);
  const prepared = await prepare(options, files, log).catch((error: unknown) => {
    if (error instanceof MarmotError) throw error;
    throw new MarmotError(
      `Cannot start the embedded broker: ${files.folder} can't be used: ${text(error)}. ` +
        "Make it writable for this user, with room on its disk.",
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
    else log.warn("Skipping the store integrity check for an untested nats-server version", { version: untested });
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

/** The one asked for, else the one inside this Marmot, else one of this machine. */
async function serverProgram({ program, folder }: ServerOptions): Promise<NatsServerBinary> {
  if (program !== undefined) return await requireNatsServer(resolve(program));
  const embedded = embeddedNatsServer();
  return embedded === undefined ? await requireNatsServer() : await unpackNatsServer(embedded, folder);
}

/** Everything but the address. */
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
      log.info("Made the secret that all brokers of this cluster share. Copy it to the same place of the other nodes", {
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

/** Why a run ended. */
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
    this.log.info("The embedded broker runs", { url: this.url, version: this.version, pid: this.pid });
    this.#supervision = this.#supervise();
    void this.certificate?.follow(() => this.reload(), this.log, this.#stopping.signal);
  }

  async stop(): Promise<void> {
    this.#stopping.abort();
    await this.#process?.stop();
    await this.#supervision;
    // One that was just being started again.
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
      this.log.info("The default port is busy, so the embedded broker uses another one", fields);
    } else this.log.warn("The embedded broker's port is busy: other nodes have to use its new address", fields);
    return free;
  }

  /** One start. @throws MarmotError */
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
      // one that is down reads it when it starts
      if (this.pid !== undefined) process.kill(this.pid, "SIGHUP");
    });
  }

  /** @param lines gets what the server wrote meanwhile */
  async #sayStarting(tail: ServerLogTail, lines: ServerLine[], ms: number): Promise<void> {
    lines.push(...await tail.read().catch(() => []));
    lines.splice(0, lines.length - LINES_KEPT);
    this.log.info("The embedded broker is still starting: it reads the changes that it has stored", {
      seconds: Math.round(ms / 1000),
      server: lines.at(-1)?.text,
    });
  }

  /** Keeps it running until `stop`. */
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
          "The embedded broker cannot store changes. It goes on by itself once its disk takes them again",
          { folder: this.files.folder, reason: end.reason },
        );
      } else {
        this.log.error("The embedded broker ended, and is started again", {
          how: end.how,
          reason: end.reason === "" ? undefined : end.reason,
        });
      }
      delay = await this.#restart(delay);
    }
  }

  /** Tries until it runs or is to stop. @returns the delay before the next restart */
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
        this.log.info("The embedded broker runs again", { url: this.url, pid: this.pid, downMs });
        break;
      } catch (error) {
        if (this.#stopping.signal.aborted) break;
        this.log.warn("The embedded broker could not be started again; another try follows", {
          reason: text(error),
          waitMs: delay,
        });
      }
    }
    return delay;
  }

  /** Follows a run. @returns why it ended; undefined when that was asked for */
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

/** @returns false, at once, when the signal is aborted */
async function pause(ms: number, signal: AbortSignal): Promise<boolean> {
  return await sleep(ms, true, { signal }).catch(() => false);
}

function text(error: unknown): string {
  return errorMessage(error);
}
