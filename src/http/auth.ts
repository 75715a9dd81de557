/**
 * Who may ask. On this machine's own addresses everybody may, but no web page that somebody happens to open in a browser here: its
 * requests have another Host or Origin. On any other address it takes a token.
 */
import { createHash, timingSafeEqual } from "node:crypto";
import type { IncomingMessage } from "node:http";
import type { HostPort } from "../config/value_parsers.ts";

const LOOPBACK = ["127.0.0.1", "localhost", "::1"];
const COOKIE = "marmot_token";
const NEEDS_TOKEN = "this address takes a token: Authorization: Bearer TOKEN, or /?token=TOKEN in a browser";

export function isLoopback({ host }: HostPort): boolean {
  return LOOPBACK.includes(host);
}

export class Access {
  constructor(private readonly listen: HostPort, private readonly token: string | undefined) {}

  /** @returns why not */
  refusal(request: IncomingMessage): string | undefined {
    const { host = "", origin } = request.headers;
    if (origin !== undefined && origin !== `http://${host}` && origin !== `https://${host}`) {
      return "this request comes from another web page";
    }
    // without an Origin: it could read nothing, but begin something
    const { "sec-fetch-site": site = "none", "sec-fetch-dest": use } = request.headers;
    if (site !== "none" && site !== "same-origin" && use !== "document") {
      return "this request comes from another web page";
    }
    if (this.token !== undefined) {
      const given = this.tokenOf(request);
      return given !== undefined && isSame(given, this.token) ? undefined : NEEDS_TOKEN;
    }
    const own = LOOPBACK.map((name) => `${name.includes(":") ? `[${name}]` : name}:${this.listen.port}`);
    // browsers leave the usual port out
    const asked = /:\d+$/.test(host) ? host : `${host}:80`;
    return own.includes(asked.toLowerCase()) ? undefined : "this address answers only to its own name";
  }

  /** As a cookie, so that a browser needs it in the address only once. @returns undefined if it was not given there */
  cookieOf(request: IncomingMessage): string | undefined {
    const given = inAddress(request);
    return given === undefined
      ? undefined
      : `${COOKIE}=${encodeURIComponent(given)}; HttpOnly; SameSite=Strict; Path=/`;
  }

  private tokenOf(request: IncomingMessage): string | undefined {
    const bearer = /^Bearer (.+)$/i.exec(request.headers.authorization ?? "")?.[1];
    const cookie = new RegExp(`(?:^|; )${COOKIE}=([^;]*)`).exec(request.headers.cookie ?? "")?.[1];
    return bearer ?? inAddress(request) ?? (cookie === undefined ? undefined : decodeURIComponent(cookie));
  }
}

function inAddress({ url = "/" }: IncomingMessage): string | undefined {
  return new URL(url, "http://marmot").searchParams.get("token") ?? undefined;
}

/** Takes the same time whatever is given. */
function isSame(given: string, wanted: string): boolean {
  const digest = (text: string) => createHash("sha256").update(text).digest();
  return timingSafeEqual(digest(given), digest(wanted));
}
