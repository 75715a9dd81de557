/**
 * Authorizes HTTP requests. A loopback address needs no token, but the Host and Origin headers are checked to block
 * requests from web pages in a local browser. Any other address requires a token.
 */
import { createHash, timingSafeEqual } from "node:crypto";
import type { IncomingMessage } from "node:http";
import type { HostPort } from "../config/value_parsers.ts";

const LOOPBACK = ["127.0.0.1", "localhost", "::1"];
const COOKIE = "marmot_token";
const NEEDS_TOKEN = "missing or invalid token; send Authorization: Bearer TOKEN, or open /?token=TOKEN in a browser";

export function isLoopback({ host }: HostPort): boolean {
  return LOOPBACK.includes(host);
}

export class Access {
  constructor(private readonly listen: HostPort, private readonly token: string | undefined) {}

  /** Returns the reason for rejecting a request, or undefined if it is allowed. */
  refusal(request: IncomingMessage): string | undefined {
    const { host = "", origin } = request.headers;
    if (origin !== undefined && origin !== `http://${host}` && origin !== `https://${host}`) {
      return "cross-site requests are not allowed";
    }
    // A cross-site request without an Origin header cannot read the response, but could still trigger work.
    const { "sec-fetch-site": site = "none", "sec-fetch-dest": use } = request.headers;
    if (site !== "none" && site !== "same-origin" && use !== "document") {
      return "cross-site requests are not allowed";
    }
    if (this.token !== undefined) {
      const given = this.tokenOf(request);
      return given !== undefined && isSame(given, this.token) ? undefined : NEEDS_TOKEN;
    }
    const own = LOOPBACK.map((name) => `${name.includes(":") ? `[${name}]` : name}:${this.listen.port}`);
    // Browsers omit the default port.
    const asked = /:\d+$/.test(host) ? host : `${host}:80`;
    return own.includes(asked.toLowerCase())
      ? undefined
      : "the Host header must be a loopback address with this server's port";
  }

  /** Returns a Set-Cookie value if the URL contains a token, so that a browser needs the token in the URL only once. */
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

/** Compares two strings in constant time. */
function isSame(given: string, wanted: string): boolean {
  const digest = (text: string) => createHash("sha256").update(text).digest();
  return timingSafeEqual(digest(given), digest(wanted));
}
