/** NATS addresses as users write them: parsed once, and from then on without the password they may carry. */
import { EXIT, MarmotError } from "../core/errors.ts";

const DEFAULT_PORT = 4222;
const EXAMPLE = "Give it as nats://host:4222 or, to insist on TLS, tls://host:4222.";

/** The door's certificate is for this name, whatever address the door has: nobody else's authority signs for it. */
export const DOOR_NAME = "door.marmot.internal";
export const DOOR_ADVICE = "Start the node that invited this one there, or join again with a new invitation (--join).";

export interface NatsAddress {
  /** `host:port`, without user and password: fit for logs */
  readonly hostPort: string;
  /** written as tls://… */
  readonly tls: boolean;
  /** written as marmot://…: the door of an embedded broker, which speaks TLS from the first byte on */
  readonly door: boolean;
  /** what stood before the @ */
  readonly user?: string;
  readonly password?: string;
}

/** @returns the text without what stands between `//` (or the start) and the last `@` */
export function withoutUserInfo(url: string): string {
  return url.replace(/^([a-z]+:\/\/)?.*@/is, "$1");
}

/** @throws MarmotError (usage) that shows the address without user and password */
export function parseNatsAddress(text: string): NatsAddress {
  const trimmed = text.trim();
  const shown = JSON.stringify(withoutUserInfo(trimmed));
  const refuse = (state: string): never => {
    throw new MarmotError(`Cannot use the NATS address ${shown}: ${state}. ${EXAMPLE}`, EXIT.usage);
  };
  const full = /^[a-z][a-z0-9+.-]*:\/\//i.test(trimmed) ? trimmed : `nats://${trimmed}`;
  if (!/^(nats|tls|marmot):\/\//i.test(full)) return refuse("only nats:// and tls:// are known");
  if (!URL.canParse(full)) return refuse("it is no URL");
  // a scheme that URL does not know would have no port or host of its own
  const url = new URL(full.replace(/^marmot:/i, "nats:"));
  const door = /^marmot:/i.test(full);
  if (url.hostname === "" || /[\s%]/.test(url.hostname)) return refuse("it names no host");
  if ((url.pathname !== "" && url.pathname !== "/") || url.search !== "" || url.hash !== "") {
    return refuse("it goes on after host and port");
  }
  const port = url.port === "" ? DEFAULT_PORT : Number(url.port);
  if (port === 0) return refuse("port 0 is none");
  const address = { hostPort: `${url.hostname}:${port}`, tls: url.protocol === "tls:", door };
  if (url.username === "" && url.password === "") return address;
  try {
    const user = decodeURIComponent(url.username);
    return url.password === ""
      ? { ...address, user }
      : { ...address, user, password: decodeURIComponent(url.password) };
  } catch {
    return refuse("its user or password has a % that is not followed by two hex digits");
  }
}
