/**
 * Requests the application's front page as a new visitor would. No path or credential of a real visitor is ever used,
 * because even a GET can send mail or redeem a token.
 */
import { closeProbe } from "./application.ts";
import type { ProxyContext } from "./context.ts";
import { getField, readResponseHead, type ResponseHead, toBytes } from "./http.ts";
import { isStatic } from "./read_commits.ts";

const MAX_REDIRECTS = 3;
const TIMEOUT_MS = 10_000;

export interface PageResult {
  /** 502 if the application gave no response. */
  readonly status: number;
  /** False for a missing page or a static file, which a broken release can serve too. */
  readonly isRendered: boolean;
}

/** @param origin supplies the Host header and the scheme. Every request goes to --proxy-target. */
export async function fetchFrontPage(
  context: ProxyContext,
  origin: string | undefined,
): Promise<PageResult> {
  let url = URL.parse("/", origin) ?? new URL("http://localhost");
  for (let redirects = 0;; redirects++) {
    const head = await fetchHead(context, url, url.pathname + url.search);
    if (head === undefined) return { status: 502, isRendered: false };
    const location = getField(head, "location");
    const next = location === undefined ? null : URL.parse(location, url.href);
    if (next?.host !== url.host || redirects === MAX_REDIRECTS) {
      return { status: head.status, isRendered: isRendered(head) };
    }
    url = next;
  }
}

export function isRendered(head: ResponseHead): boolean {
  return head.status < 300 && !isStatic(head);
}

async function fetchHead({ application }: ProxyContext, url: URL, target: string): Promise<ResponseHead | undefined> {
  // `open` records its failure.
  const connection = await application.open("bodies").catch(() => undefined);
  if (connection === undefined) return undefined;
  const timer = setTimeout(() => connection.destroy(), TIMEOUT_MS);
  const fields = `Host: ${url.host}\r\nX-Forwarded-Proto: ${url.protocol.slice(0, -1)}\r\nUser-Agent: Marmot\r\n`;
  void connection.write(toBytes(`GET ${target} HTTP/1.1\r\n${fields}Accept: */*\r\nConnection: close\r\n\r\n`));
  const head = await readResponseHead(connection, "GET").catch(() => undefined);
  void closeProbe(connection).finally(() => clearTimeout(timer));
  return head;
}
