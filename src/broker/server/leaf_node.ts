/** What a leaf node has to know of its hub: how to log in, and where the hub's JetStream is. */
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
/** a hub may be far away */
const GREETING_TIMEOUT_MS = 5_000;
const OTHER_PROGRAM: Failure = {
  refused: true,
  state: "what answers there is no NATS server",
  advice:
    "Give the address of the hub's leaf node listener, or of its WebSocket as ws://… or wss://…, with --leaf-url.",
};
const NKEY_SEED = /^SU[A-Z2-7]{56}$/m;

/** What was learned of the hub when it was reached before: it need not be there at each start. */
export interface KnownHub {
  readonly hubDomain?: string | undefined;
  readonly hubMaxPayload?: number | undefined;
}

/** @param stop ends it early @throws MarmotError (usage for credentials and addresses, broker for a hub whose JetStream can't be used) */
export async function findHub(leaf: LeafOptions, known: KnownHub | undefined, stop?: AbortSignal): Promise<Hub> {
  const login = leaf.credentialsFile === undefined ? undefined : await leafLogin(leaf.credentialsFile);
  const addresses = leaf.urls.map(parseHubAddress);
  const tls = leaf.tls ?? {};
  checkTls(tls);
  const { greeting, failures } = await askHubs(addresses, tls, stop);
  const domain = greeting?.domain ?? known?.hubDomain;
  const maxPayload = greeting?.max_payload ?? known?.hubMaxPayload;
  if (domain !== undefined) {
    // nats-server takes it for a wish for TLS
    const wanted = addresses.some(({ scheme }) => scheme === "ws") ? undefined : leaf.tls;
    return { urls: addresses.map(({ url }) => url), login, domain, maxPayload, tls: wanted };
  }
  const states = failures.map(({ shown, failure }) => `${shown}: ${failure.state}`).join("; ");
  const advice = failures.find(({ failure }) => failure.refused)?.failure.advice ??
    "Start the hub first, and give the address of its leaf node listener with --leaf-url.";
  throw new MarmotError(`Cannot be a leaf node of ${states}. ${advice}`, EXIT.broker);
}

async function leafLogin(file: string): Promise<LeafLogin> {
  const text = await readFile(file, "utf8").catch((cause: unknown) => {
    throw new MarmotError(`Cannot read the credentials file ${file}: ${cause}. Check its path.`, EXIT.usage, { cause });
  });
  if (text.includes("BEGIN NATS USER JWT")) return { kind: "creds", file: resolve(file) };
  const seed = NKEY_SEED.exec(text)?.[0];
  if (seed !== undefined) return { kind: "nkey", seed };
  throw new MarmotError(
    `Cannot use the credentials file ${file}: it holds neither a NATS user JWT (.creds) nor an nkey user seed (SU…). ` +
      "Give the file that was made for this leaf node.",
    EXIT.usage,
  );
}

interface Asked {
  readonly greeting: Greeting | undefined;
  /** why those asked before it, or all, did not answer */
  readonly failures: readonly { readonly shown: string; readonly failure: Failure }[];
}

/** Asks one after another until one answers. @throws MarmotError (broker) for a hub that leaf nodes can't use */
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
        `Cannot be a leaf node of ${shown}: its JetStream has no domain, so leaf nodes can't reach it. ` +
          "Set one there (jetstream { domain: hub }), or name that server with --nats-url instead.",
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
  /** as nats-server takes it, which knows no default port for WebSocket */
  readonly url: string;
  /** without user and password */
  readonly shown: string;
  readonly scheme: string;
  readonly path: string;
}

const isWebSocket = ({ scheme }: HubAddress): boolean => scheme in WEBSOCKET_PORTS;

/** @throws MarmotError (usage) */
function parseHubAddress(text: string): HubAddress {
  const [, scheme = "nats-leaf", rest = ""] = /^(?:([a-z-]+):\/\/)?(.*)$/is.exec(text) ?? [];
  // a scheme that URL knows would hide its default port
  if (!URL.canParse(`leaf://${rest}`)) {
    throw new MarmotError(
      `Cannot be a leaf node of ${withoutUserInfo(text)}: it is no URL. Give --leaf-url as nats-leaf://host:7422.`,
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
