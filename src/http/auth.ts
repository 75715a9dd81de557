/**
 * Authorizes HTTP requests. A configured token protects every route, and only a loopback address may lack one. Rows then
 * need the node's generated token, and the Host and Origin headers are checked to block web pages in a local browser.
 */
import { createHash, timingSafeEqual } from "node:crypto";
import type { IncomingMessage } from "node:http";
import { unescape } from "node:querystring";
import type { HostPort } from "../config/value_parsers.ts";
import { sha256Hex } from "../core/sha256.ts";
import { ensureHttpToken, HTTP_TOKEN_FILE } from "../state/http_token.ts";

const LOOPBACK_HOSTS = ["127.0.0.1", "localhost", "::1"];
const COOKIE_PREFIX = "marmot_token_";
const TOKEN_REQUIRED_MESSAGE =
  "missing or invalid token; send Authorization: Bearer TOKEN, or open /?token=TOKEN in a browser";
const OWN_TOKEN_REQUIRED_MESSAGE = "missing or invalid token; open the dashboard at the address that " +
  "`marmot status DATABASE` prints, " +
  `or send Authorization: Bearer TOKEN with the contents of ${HTTP_TOKEN_FILE} in the data directory`;

export function isLoopback({ host }: HostPort): boolean {
  return LOOPBACK_HOSTS.includes(host);
}

export class AccessControl {
  /** Browsers share cookies among the ports of a host, where other nodes can have other tokens. */
  private readonly cookieName: string;

  constructor(private readonly listen: HostPort, private readonly token: string | undefined) {
    this.cookieName = COOKIE_PREFIX + sha256Hex(token ?? "").slice(0, 8);
  }

  /** Returns the reason for rejecting a request, or undefined if it is allowed. */
  getRejectionReason(request: IncomingMessage): string | undefined {
    const { host = "", origin } = request.headers;
    if (origin !== undefined && origin !== `http://${host}` && origin !== `https://${host}`) {
      return "cross-site requests are not allowed";
    }
    // A cross-site request without an Origin header cannot read the response, but could still trigger work.
    const { "sec-fetch-site": site = "none", "sec-fetch-dest": destination } = request.headers;
    if (site !== "none" && site !== "same-origin" && destination !== "document") {
      return "cross-site requests are not allowed";
    }
    if (this.token !== undefined) {
      return this.readTokens(request).some((given) => this.isToken(given)) ? undefined : TOKEN_REQUIRED_MESSAGE;
    }
    const allowedHosts = LOOPBACK_HOSTS.map((name) => `${name.includes(":") ? `[${name}]` : name}:${this.listen.port}`);
    // Browsers omit the default port.
    const requestedHost = /:\d+$/.test(host) ? host : `${host}:80`;
    return allowedHosts.includes(requestedHost.toLowerCase())
      ? undefined
      : "the Host header must be a loopback address with this server's port";
  }

  /**
   * Like `getRejectionReason`, as a further check for a route that has rows. The generated token gets no cookie, which
   * a browser would also send to the other users' ports.
   * @param folder the data directory
   */
  getRowsRejectionReason(request: IncomingMessage, folder: string): string | undefined {
    if (this.token !== undefined) return undefined;
    const token = ensureHttpToken(folder);
    const isValid = this.readTokens(request).some((given) => constantTimeEquals(given, token));
    return isValid ? undefined : OWN_TOKEN_REQUIRED_MESSAGE;
  }

  /** Returns a Set-Cookie value if the URL contains the token, so that a browser needs the token in the URL only once. */
  buildCookie(request: IncomingMessage): string | undefined {
    const given = readQueryTokens(request).find((given) => this.isToken(given));
    return given === undefined
      ? undefined
      : `${this.cookieName}=${encodeURIComponent(given)}; HttpOnly; SameSite=Lax; Path=/`;
  }

  private isToken(given: string): boolean {
    return this.token !== undefined && constantTimeEquals(given, this.token);
  }

  private readTokens(request: IncomingMessage): string[] {
    const bearer = /^Bearer (.+)$/i.exec(request.headers.authorization ?? "")?.[1];
    const cookie = new RegExp(`(?:^|; )${this.cookieName}=([^;]*)`).exec(request.headers.cookie ?? "")?.[1];
    if (bearer !== undefined) return [bearer];
    const inQuery = readQueryTokens(request);
    return inQuery.length > 0 || cookie === undefined ? inQuery : [unescape(cookie)];
  }
}

/** Returns both readings of a `+`, which is literal in a pasted Base64 token, but a space in an encoded form. */
function readQueryTokens({ url = "/" }: IncomingMessage): string[] {
  const readings = [url.replaceAll("+", "%2B"), url];
  return readings.flatMap((reading) => URL.parse(reading, "http://marmot")?.searchParams.get("token") ?? []);
}

/** Compares two strings in constant time. */
function constantTimeEquals(given: string, expected: string): boolean {
  const digest = (text: string) => createHash("sha256").update(text).digest();
  return timingSafeEqual(digest(given), digest(expected));
}
