/** Sends JSON requests to an application on a loopback port. */
import { waitUntil } from "../cluster.ts";
import type { Program } from "../process.ts";

const REQUEST_TIMEOUT_MS = 90_000;
const START_TIMEOUT_MS = 240_000;
const MAX_ERROR_CHARS = 300;

export class HttpError extends Error {
  constructor(request: string, readonly status: number, readonly body: string) {
    super(`${request} returned ${status}: ${body.slice(0, MAX_ERROR_CHARS)}`);
  }
}

export class HttpApi {
  constructor(readonly port: number, private readonly prefix: string, private readonly authorization: string) {}

  static withPassword(port: number, prefix: string, user: string, password: string): HttpApi {
    return new HttpApi(port, prefix, `Basic ${btoa(`${user}:${password}`)}`);
  }

  /** Returns the parsed response. Rejects unless the status is 2xx. */
  async request<T = unknown>(method: string, path: string, body?: unknown): Promise<T> {
    const { status, text } = await this.#send(method, path, body);
    if (status >= 300) throw new HttpError(`${method} ${path}`, status, text);
    return JSON.parse(text.trim() || "null");
  }

  async status(path: string): Promise<number> {
    return (await this.#send("GET", path)).status;
  }

  /** Returns false while the server does not accept connections. */
  isServing(path: string): Promise<boolean> {
    return this.status(path).then((status) => status === 200, () => false);
  }

  async #send(method: string, path: string, body?: unknown): Promise<{ status: number; text: string }> {
    const response = await fetch(`http://127.0.0.1:${this.port}${this.prefix}${path}`, {
      method,
      // Without keep-alive, no request fails on a connection to a server that has since been restarted.
      headers: { "authorization": this.authorization, "content-type": "application/json", "connection": "close" },
      body: body === undefined ? null : JSON.stringify(body),
      redirect: "manual",
      signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
    });
    return { status: response.status, text: await response.text() };
  }
}

/** Waits until `path` returns 200. Rejects with the server's output if the server exits first. */
export async function waitUntilServing(server: Program, api: HttpApi, path: string): Promise<void> {
  await waitUntil(`port ${api.port} serves ${path}`, async () => {
    if (await Promise.race([server.exited, undefined])) throw new Error(`The server exited:\n${server.output}`);
    return await api.isServing(path);
  }, { timeoutMs: START_TIMEOUT_MS });
}
