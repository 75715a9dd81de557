/** One connection to NATS that comes back by itself, and says whether it is there. */
import { jetstreamManager } from "@nats-io/jetstream";
import {
  errors,
  type NatsConnection,
  type NodeConnectionOptions,
  type PermissionViolationError,
  type ReconnectToServerHandler,
} from "@nats-io/transport-node";
import { BrokerUnreachableError, EXIT, MarmotError } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";
import { DOOR_ADVICE, DOOR_NAME, type NatsAddress, parseNatsAddress } from "./address.ts";
import { authenticatorOf, checkTls } from "./credentials.ts";
import {
  connectFailure,
  isTurnedAway,
  JETSTREAM,
  jetStreamCode,
  jetStreamFailure,
  permissionDenied,
} from "./errors.ts";
import { firstThatWorks } from "./staggered_connect.ts";
import type { NatsOptions } from "./options.ts";
import { MIN_MESSAGE_BYTES } from "./stream_setup.ts";
import { connectTransport } from "./transport.ts";
import { Turns } from "./catch_up_scheduler.ts";
import { Repetitions } from "../core/log_throttle.ts";

/** per-key TTL, which the lease needs, came with it; older servers ignore it without a word */
export const MIN_SERVER_VERSION = "2.11.0";
const CONNECT_TIMEOUT_MS = 5_000;
const RECONNECT_WAIT_MS = 250;
const RECONNECT_JITTER_MS = 50;
/** a stop has two seconds for everything: what only tidies up at the server may take this much of them */
const FAREWELL_MS = 300;
/** a server that refuses says so at every try, several times a second */
const SAME_ERROR_QUIET_MS = 600_000;
/** how often, and how far apart, JetStream is asked for before it counts as missing: it may just be starting */
const JETSTREAM_ATTEMPTS = 4;
const JETSTREAM_RETRY_MS = 300;

/** A connection and its state. While it is away, nothing must be published: nats.js would lose it silently. */
export class NatsLink {
  readonly turns = new Turns();
  #connected = true;
  #closed = false;
  readonly #listeners = new Set<(connected: boolean) => void>();
  readonly #refusalListeners = new Set<(refusal: PermissionViolationError | MarmotError) => void>();
  readonly #rejects = new Set<(reason: Error) => void>();
  #maxPayload: number;
  /** why the server does not let us in again, though it is there */
  #refused: MarmotError | undefined;

  /** @param advice what to do when the server refuses us, where that is always the same */
  constructor(
    readonly connection: NatsConnection,
    readonly description: string,
    readonly log: Log,
    private readonly advice?: string,
  ) {
    this.#maxPayload = connection.info?.max_payload ?? 0;
    void this.#follow();
  }

  get connected(): boolean {
    return this.#connected && !this.#closed;
  }

  get closed(): boolean {
    return this.#closed;
  }

  /** Set while the connection is away because the server refuses us, such as for a password that was changed. */
  get refused(): MarmotError | undefined {
    return this.connected ? undefined : this.#refused;
  }

  /** bytes of headers and data that a message may have, as the server last connected to allows */
  get maxPayload(): number {
    this.#maxPayload = this.connection.info?.max_payload ?? this.#maxPayload;
    return this.#maxPayload;
  }

  /** Called at each change. @returns a function that ends it */
  onChange(listener: (connected: boolean) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /**
   * Called when the server says that our user may not do something (the only answer to what is published without asking for
   * one), and with a MarmotError when it does not let us in again. @returns a function that ends it
   */
  onRefusal(listener: (refusal: PermissionViolationError | MarmotError) => void): () => void {
    this.#refusalListeners.add(listener);
    return () => this.#refusalListeners.delete(listener);
  }

  /**
   * Runs a request. Rejects with BrokerUnreachableError at once when the connection is away, and as soon as it is lost:
   * the answer could not come any more.
   */
  request<T>(operation: () => Promise<T>): Promise<T> {
    if (!this.connected) return Promise.reject(this.#away());
    return new Promise((resolve, reject) => {
      this.#rejects.add(reject);
      operation().then(resolve, reject).finally(() => this.#rejects.delete(reject));
    });
  }

  /** A request that only tidies up at the server, which forgets by itself: waits for it, but not long; never rejects. */
  async farewell(operation: () => Promise<unknown>): Promise<void> {
    let timer: ReturnType<typeof setTimeout> | undefined;
    const timeout = new Promise<void>((resolve) => timer = setTimeout(resolve, FAREWELL_MS));
    await Promise.race([this.request(operation).catch(() => {}), timeout]);
    clearTimeout(timer);
  }

  async close(): Promise<void> {
    if (this.#closed) return;
    this.#closed = true;
    this.#set(false);
    await this.connection.close();
  }

  #away(): BrokerUnreachableError {
    return new BrokerUnreachableError(
      `Cannot reach the ${this.description}: the connection is ${this.#closed ? "closed" : "lost"}. ` +
        "Marmot keeps trying; check that the server runs.",
    );
  }

  /** The end is told even when the connection was away before: somebody may wait for its return. */
  #set(connected: boolean): void {
    if (connected === this.#connected && !this.#closed) return;
    this.#connected = connected;
    if (!connected) {
      const lost = this.#away();
      for (const reject of this.#rejects) reject(lost);
      this.#rejects.clear();
    }
    for (const listener of [...this.#listeners]) listener(this.connected);
  }

  async #follow(): Promise<void> {
    const server = this.description;
    let said = new Repetitions(SAME_ERROR_QUIET_MS);
    for await (const status of this.connection.status()) {
      if (this.#closed) return;
      if (status.type === "disconnect" && this.#connected) {
        this.#set(false);
        this.log.warn("Connection to NATS lost, trying to get it back", { server });
      } else if (status.type === "reconnect" && !this.#connected) {
        said = new Repetitions(SAME_ERROR_QUIET_MS);
        this.#refused = undefined;
        this.log.info("Connection to NATS is back", { server });
        this.#set(true);
      } else if (status.type === "close") {
        this.#set(false);
      } else if (status.type === "error") {
        if (said.isNew(status.error.message, performance.now())) {
          // an account may do without an object store, and whoever wanted it is told
          const level = isAboutObjects(status.error) ? "debug" : "warn";
          this.log[level]("NATS server reports an error", { server, error: status.error.message });
        }
        const refusal = this.#refusalIn(status.error);
        if (refusal !== undefined) { for (const listener of [...this.#refusalListeners]) listener(refusal); }
      }
    }
  }

  /** @returns undefined for an error that may pass by itself */
  #refusalIn(error: Error): PermissionViolationError | MarmotError | undefined {
    if (error instanceof errors.PermissionViolationError) return error;
    const { refused, state, advice } = connectFailure(error);
    if (!refused) return undefined;
    const message = `Cannot reach the ${this.description}: ${state}. ${this.advice ?? advice}`;
    return this.#refused = new MarmotError(message, EXIT.broker, { cause: error });
  }
}

function isAboutObjects(error: Error): boolean {
  return error instanceof errors.PermissionViolationError && error.subject.startsWith("$O.");
}

/**
 * Connects to the first server of the list that works.
 * @throws MarmotError (usage) for what can't be right, BrokerUnreachableError when trying again may help, MarmotError
 * (broker) when a server refuses: credentials, certificate, version, no JetStream. No message holds a secret.
 */
export async function connectNats(options: NatsOptions, log: Log): Promise<NatsLink> {
  const addresses = options.urls.map(parseNatsAddress);
  if (addresses.length === 0) throw new MarmotError("Cannot connect to NATS: no address. Give --nats-url.", EXIT.usage);
  const connection = await connectFirst(addresses, natsOptions(options, addresses));
  try {
    const server = connection.getServer();
    requireVersion(connection.info?.version ?? "unknown", server);
    requirePayload(connection.info?.max_payload ?? 0, server);
    await requireJetStream(connection, server);
    return new NatsLink(
      connection,
      `nats-server ${connection.info?.version} at ${server}`,
      log,
      adviceAt(addresses),
    );
  } catch (error) {
    await connection.close();
    throw error;
  }
}

function natsOptions(options: NatsOptions, addresses: readonly NatsAddress[]): NodeConnectionOptions {
  const authenticator = authenticatorOf(options.auth, addresses);
  const tls = options.tls ?? (addresses.some((address) => address.tls) ? {} : undefined);
  if (tls !== undefined) checkTls(tls);
  const throughDoor = { ...tls, handshakeFirst: true, servername: DOOR_NAME };
  return {
    name: options.name ?? "marmot",
    timeout: CONNECT_TIMEOUT_MS,
    maxReconnectAttempts: -1,
    reconnectTimeWait: RECONNECT_WAIT_MS,
    reconnectJitter: RECONNECT_JITTER_MS,
    reconnectJitterTLS: RECONNECT_JITTER_MS,
    // a server that refuses us for a while (a changed password, say) must not end the process
    ignoreAuthErrorAbort: true,
    noAsyncTraces: true,
    ...(authenticator === undefined ? {} : { authenticator }),
    ...(tls === undefined ? {} : { tls }),
    // the broker's own addresses lead nowhere on other machines
    ...(addresses.some(({ door }) => door)
      ? { tls: throughDoor, ignoreClusterUpdates: true, reconnectToServer: preferKnown }
      : {}),
  };
}

/**
 * Doors have addresses that lead nowhere from some networks, and each of them takes seconds to find that out: every second
 * attempt is for one that has worked before.
 */
export const preferKnown: ReconnectToServerHandler = (servers) => {
  const latest = Math.max(...servers.map(({ lastConnect }) => lastConnect));
  const known = servers.filter(({ didConnect }) => didConnect);
  const isTurn = known.length > 0 && known.every(({ lastConnect }) => lastConnect < latest);
  const [server] = (isTurn ? known : [...servers]).sort((a, b) => a.lastConnect - b.lastConnect);
  return server === undefined ? null : { server, delay: isTurn ? RECONNECT_WAIT_MS : 0 };
};

/** nats.js tells only the last server's error, so each is tried alone; the one that works gets to know the others. */
async function connectFirst(
  addresses: readonly NatsAddress[],
  options: NodeConnectionOptions,
): Promise<NatsConnection> {
  try {
    const connect = ({ hostPort }: NatsAddress) => connectAgain({ ...options, servers: [hostPort] });
    const connection = await firstThatWorks(addresses, connect, (late) => void late.close());
    if (addresses.length > 1) connection.setServers(addresses.map(({ hostPort }) => hostPort));
    return connection;
  } catch (error) {
    if (!(error instanceof AggregateError)) throw error;
    throw unreachable(addresses, error.errors);
  }
}

/** A node that comes in by a door was given no flag that could be wrong. */
function adviceAt(addresses: readonly NatsAddress[]): string | undefined {
  return addresses.some(({ door }) => door) ? DOOR_ADVICE : undefined;
}

function unreachable(addresses: readonly NatsAddress[], causes: readonly unknown[]): MarmotError {
  const failures = causes.map((cause) => ({ failure: connectFailure(cause), cause }));
  const states = failures.map(({ failure }, place) => `${addresses[place]!.hostPort}: ${failure.state}`).join("; ");
  const worst = failures.find(({ failure }) => failure.refused) ?? failures[0];
  const message = `Cannot connect to NATS at ${states}. ${adviceAt(addresses) ?? worst?.failure.advice}`;
  if (worst?.failure.refused) return new MarmotError(message, EXIT.broker, { cause: worst.cause });
  return new BrokerUnreachableError(message, { cause: worst?.cause });
}

/**
 * A server that reads its configuration anew refuses whoever is just logging in. The embedded one does that for each node that
 * joins or is forgotten.
 */
async function connectAgain(options: NodeConnectionOptions): Promise<NatsConnection> {
  try {
    return await connectTransport(options);
  } catch (error) {
    if (!isTurnedAway(error)) throw error;
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_WAIT_MS));
    return await connectTransport(options);
  }
}

function requireVersion(version: string, server: string): void {
  const [major, minor] = version.split(".").map(Number);
  const [wantedMajor = 0, wantedMinor = 0] = MIN_SERVER_VERSION.split(".").map(Number);
  if (major !== undefined && minor !== undefined) {
    if (major > wantedMajor || (major === wantedMajor && minor >= wantedMinor)) return;
  }
  throw new MarmotError(
    `Cannot use the NATS server at ${server}: it is version ${version}, and ${MIN_SERVER_VERSION} or newer is wanted. ` +
      "Upgrade it, or leave out --nats-url to run the embedded one.",
    EXIT.broker,
  );
}

function requirePayload(bytes: number, server: string): void {
  if (bytes >= MIN_MESSAGE_BYTES) return;
  throw new MarmotError(
    `Cannot use the NATS server at ${server}: its messages may have ${bytes} bytes, and ${MIN_MESSAGE_BYTES} are ` +
      "wanted at least. Raise its max_payload.",
    EXIT.broker,
  );
}

async function requireJetStream(connection: NatsConnection, server: string): Promise<void> {
  const verb = `use JetStream of the NATS server at ${server}`;
  for (let attempt = 1;; attempt++) {
    try {
      await (await jetstreamManager(connection, { checkAPI: false })).getAccountInfo();
      return;
    } catch (error) {
      if (permissionDenied(error) !== undefined) throw jetStreamFailure(verb, error);
      if (attempt >= JETSTREAM_ATTEMPTS) {
        throw isMissing(error) ? noJetStream(connection, server, error) : jetStreamFailure(verb, error);
      }
      await new Promise((resolve) => setTimeout(resolve, JETSTREAM_RETRY_MS));
    }
  }
}

/** Nobody answers for JetStream, or the server says that it is off. */
function isMissing(error: unknown): boolean {
  const code = jetStreamCode(error);
  return code === JETSTREAM.notEnabled || code === JETSTREAM.notEnabledForAccount || isUnanswered(error);
}

function isUnanswered(error: unknown): boolean {
  for (let e: unknown = error; e instanceof Error; e = e.cause) {
    if (e instanceof errors.NoRespondersError || e.name === "JetStreamNotEnabled") return true;
  }
  return false;
}

/** A leaf node whose hub is away looks like a server without JetStream. The hub comes back, so it can be tried again. */
function noJetStream(connection: NatsConnection, server: string, cause: unknown): MarmotError {
  const mayPass = isUnanswered(cause);
  const message =
    `Cannot use the NATS server at ${server} (version ${connection.info?.version}): it has no JetStream ` +
    `for this account${mayPass ? ", or is a leaf node whose hub is away" : ""}. ` +
    `${mayPass ? "Start the hub, or " : "Start "}nats-server ${MIN_SERVER_VERSION} or newer with JetStream enabled ` +
    "(nats-server -js -sd DIRECTORY), or leave out --nats-url to run the embedded one.";
  return mayPass ? new BrokerUnreachableError(message, { cause }) : new MarmotError(message, EXIT.broker, { cause });
}
