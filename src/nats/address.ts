/** Parses NATS addresses and separates credentials from the host and port, so that addresses are safe to log. */
import { EXIT, MarmotError } from "../core/errors.ts";
import { stripUserInfo } from "../core/redaction.ts";

const DEFAULT_PORT = 4222;
const FORMAT_ADVICE = "Use the form nats://host:4222, or tls://host:4222 to require TLS.";

/** Every gateway certificate is issued for this name, regardless of address. No public CA can sign for it. */
export const GATEWAY_SERVER_NAME = "door.marmot.internal";
export const GATEWAY_URL_PREFIX = "marmot://";
export const GATEWAY_ADVICE =
  "Start the node that issued the invitation, or join again with a new invitation (--join).";

export interface NatsAddress {
  /** `host:port` without credentials, safe to log. */
  readonly hostPort: string;
  /** True for a tls:// address. */
  readonly tls: boolean;
  /** True for a marmot:// address: an embedded broker's gateway, which expects the TLS handshake first. */
  readonly isGateway: boolean;
  /** The user name or token before the @. */
  readonly user?: string;
  readonly password?: string;
}

/**
 * Parses an address. The scheme defaults to nats:// and the port to 4222.
 * @throws MarmotError (usage) whose message omits the credentials
 */
export function parseNatsAddress(text: string): NatsAddress {
  const trimmed = text.trim();
  const redacted = JSON.stringify(stripUserInfo(trimmed));
  const fail = (reason: string): never => {
    throw new MarmotError(`Cannot use the NATS address ${redacted}: ${reason}. ${FORMAT_ADVICE}`, EXIT.usage);
  };
  const full = /^[a-z][a-z0-9+.-]*:\/\//i.test(trimmed) ? trimmed : `nats://${trimmed}`;
  if (!/^(nats|tls|marmot):\/\//i.test(full)) return fail("the scheme must be nats:// or tls://");
  if (!URL.canParse(full)) return fail("it is not a valid URL");
  // Parse marmot:// as nats://, so that URL extracts the host and port in the same way for both.
  const url = new URL(full.replace(/^marmot:/i, "nats:"));
  const isGateway = /^marmot:/i.test(full);
  if (url.hostname === "" || /[\s%]/.test(url.hostname)) return fail("the host is missing or invalid");
  if ((url.pathname !== "" && url.pathname !== "/") || url.search !== "" || url.hash !== "") {
    return fail("it has a path, query or fragment");
  }
  const port = url.port === "" ? DEFAULT_PORT : Number(url.port);
  if (port === 0) return fail("port 0 is not valid");
  const address = { hostPort: `${url.hostname}:${port}`, tls: url.protocol === "tls:", isGateway };
  if (url.username === "" && url.password === "") return address;
  try {
    const user = decodeURIComponent(url.username);
    return url.password === ""
      ? { ...address, user }
      : { ...address, user, password: decodeURIComponent(url.password) };
  } catch {
    return fail("the user or password contains a % that is not followed by two hex digits");
  }
}
