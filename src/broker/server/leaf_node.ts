/** Discovers the settings that a leaf node needs for its hub: credentials, JetStream domain and message size limit. */
import { readFile } from "node:fs/promises";
import { resolve } from "node:path";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { withoutUserInfo } from "../../nats/address.ts";
import { checkTls, type NatsTls } from "../../nats/credentials.ts";
import { connectFailure, type Failure } from "../../nats/errors.ts";
import type { HostPort, Hub, LeafLogin, LeafOptions } from "./server_config.ts";
import { type Greeting, readGreeting, readWebSocketGreeting } from "./server_info.ts";

const DEFAULT_LEAF_PORT = 7422;
const WEBSOCKET_PORTS: Readonly<Record<string, number>> = { ws: 80, wss: 443 };
/** Allows for a hub on a high-latency link. */
const GREETING_TIMEOUT_MS = 5_000;
const OTHER_PROGRAM: Failure = {
  refused: true,
  state: "the endpoint is not a NATS server",
  advice: "Set --leaf-url to the hub's leaf node listener, or to its WebSocket listener (ws://… or wss://…).",
};
const NKEY_SEED = /^SU[A-Z2-7]{56}$/m;

/** The hub settings saved by an earlier start. They allow the leaf to start while the hub is unreachable. */
export interface KnownHub {
  readonly hubDomain?: string | undefined;
  readonly hubMaxPayload?: number | undefined;
}

/**
 * Queries the hub for its settings, and falls back to the saved settings if it is unreachable.
 * @throws MarmotError (usage) for invalid credentials or addresses, or (broker) if the hub's JetStream is unusable
 */
export async function findHub(leaf: LeafOptions, known: KnownHub | undefined, stop?: AbortSignal): Promise<Hub> {
  const login = leaf.credentialsFile === undefined ? undefined : await leafLogin(leaf.credentialsFile);
  const addresses = leaf.urls.map(parseHubAddress);
  const tls = leaf.tls ?? {};
  checkTls(tls);
  const { greeting, failures } = await askHubs(addresses, tls, stop);
  const domain = greeting?.domain ?? known?.hubDomain;
  const maxPayload = greeting?.max_payload ?? known?.hubMaxPayload;
  if (domain !== undefined) {
    // nats-server requires TLS if the configuration has a tls block, so omit it for plain WebSocket.
    const wanted = addresses.some(({ scheme }) => scheme === "ws") ? undefined : leaf.tls;
    return { urls: addresses.map(({ url }) => url), login, domain, maxPayload, tls: wanted };
  }
  const states = failures.map(({ shown, failure }) => `${shown}: ${failure.state}`).join("; ");
  const advice = failures.find(({ failure }) => failure.refused)?.failure.advice ??
    "Start the hub first, and set --leaf-url to its leaf node listener.";
  throw new MarmotError(`Cannot connect as a leaf node to ${states}. ${advice}`, EXIT.broker);
}

async function leafLogin(file: string): Promise<LeafLogin> {
  const text = await readFile(file, "utf8").catch((cause: unknown) => {
    throw new MarmotError(`Cannot read the credentials file ${file}: ${cause}. Check its path.`, EXIT.usage, { cause });
  });
  if (text.includes("BEGIN NATS USER JWT")) return { kind: "creds", file: resolve(file) };
  const seed = NKEY_SEED.exec(text)?.[0];
  if (seed !== undefined) return { kind: "nkey", seed };
  throw new MarmotError(
    `Cannot use the credentials file ${file}: it contains neither a NATS user JWT (.creds) nor an nkey user seed ` +
      "(SU…). Specify the file that was issued for this leaf node.",
    EXIT.usage,
  );
}

interface Asked {
  readonly greeting: Greeting | undefined;
  /** The failures of the addresses that were tried before one responded. */
  readonly failures: readonly { readonly shown: string; readonly failure: Failure }[];
}

/**
 * Tries each address in turn until a hub responds.
 * @throws MarmotError (broker) if the hub has no JetStream domain
 */
async function askHubs(addresses: readonly HubAddress[], tls: NatsTls, stop: AbortSignal | undefined): Promise<Asked> {
  const failures: { shown: string; failure: Failure }[] = [];
  for (const address of addresses) {
    const { shown } = address;
    const greeting = await greetingOf(address, tls, stop).catch((error: unknown) => connectFailure(error));
    if (greeting === undefined) failures.push({ shown, failure: OTHER_PROGRAM });
    else if ("state" in greeting) failures.push({ shown, failure: greeting });
    else if (greeting.domain !== undefined) return { greeting, failures };
    else {
      throw new MarmotError(
        `Cannot connect as a leaf node to ${shown}: the hub has no JetStream domain, which leaf nodes require. ` +
          "Configure one on the hub (jetstream { domain: hub }), or connect to it directly with --nats-url.",
        EXIT.broker,
      );
    }
  }
  return { greeting: undefined, failures };
}

async function greetingOf(address: HubAddress, tls: NatsTls, stop?: AbortSignal): Promise<Greeting | undefined> {
  const timeout = AbortSignal.timeout(GREETING_TIMEOUT_MS);
  const limit = stop === undefined ? timeout : AbortSignal.any([timeout, stop]);
  const { scheme, path } = address;
  if (!isWebSocket(address)) return await readGreeting(address, limit);
  return await readWebSocketGreeting(address, path, scheme === "wss" ? tls : undefined, limit);
}

interface HubAddress extends HostPort {
  /** The URL for nats-server. It always has a port, because nats-server has no default port for WebSocket. */
  readonly url: string;
  /** The URL without credentials, for messages. */
  readonly shown: string;
  readonly scheme: string;
  readonly path: string;
}

const isWebSocket = ({ scheme }: HubAddress): boolean => scheme in WEBSOCKET_PORTS;

/** Parses a --leaf-url value, and throws MarmotError (usage) if it is invalid. */
function parseHubAddress(text: string): HubAddress {
  const [, scheme = "nats-leaf", rest = ""] = /^(?:([a-z-]+):\/\/)?(.*)$/is.exec(text) ?? [];
  // URL omits the default port of a scheme that it knows, so parse with an unknown scheme.
  if (!URL.canParse(`leaf://${rest}`)) {
    throw new MarmotError(
      `Cannot connect as a leaf node to ${
        withoutUserInfo(text)
      }: the URL is invalid. Use the form --leaf-url nats-leaf://host:7422.`,
      EXIT.usage,
    );
  }
  const url = new URL(`leaf://${rest}`);
  const known = scheme.toLowerCase();
  if (url.port === "") url.port = String(WEBSOCKET_PORTS[known] ?? DEFAULT_LEAF_PORT);
  return {
    url: url.href.replace(/^leaf/, known),
    shown: withoutUserInfo(text),
    scheme: known,
    host: url.hostname.replace(/^\[|\]$/g, ""),
    port: Number(url.port),
    path: url.pathname,
  };
}
