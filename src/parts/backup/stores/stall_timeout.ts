/** Times out store requests that make no progress, regardless of how long they take in total. */
import { readdir, readFile, readlink } from "node:fs/promises";
import { env } from "node:process";
import { sleepUnlessAborted } from "../../../core/async.ts";
import type { Clock } from "../../../core/runtime_interface.ts";
import { getTrustOptions } from "./extra_authorities.ts";
import { systemClock } from "../../../runtime/system_runtime.ts";
import { concatBytes } from "../../../wire/bytes.ts";

export const STALL_TIMEOUT_MS = 90_000;
/** Silence is counted in samples, so that a blocked or suspended process does not blame the store. */
const SAMPLES_PER_TIMEOUT = 10;
/**
 * A proxy may buffer an entire upload, and not every system shows its send queues. Where progress cannot be observed,
 * the uploads in flight are assumed to share at least this rate, which is half of the slowest supported link.
 */
const UNOBSERVED_BYTES_PER_MS = 4;
const PROXY_VARIABLES = ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];

/** The total size of this process's unanswered requests, which share its link. */
let bytesInFlight = 0;

/** Aborts its signal unless `restart` is called regularly. */
export class StallTimer implements Disposable {
  private readonly stalled = new AbortController();
  private readonly disposed = new AbortController();
  private silentSamples = 0;
  readonly signal: AbortSignal = this.stalled.signal;

  constructor(timeoutMs: number = STALL_TIMEOUT_MS, clock: Clock = systemClock) {
    void this.sample(timeoutMs, clock);
  }

  private async sample(timeoutMs: number, clock: Clock): Promise<void> {
    while (await sleepUnlessAborted(clock, timeoutMs / SAMPLES_PER_TIMEOUT, this.disposed.signal)) {
      if (++this.silentSamples > SAMPLES_PER_TIMEOUT) return this.stalled.abort(stallError(timeoutMs));
    }
  }

  /** Records progress. */
  restart(): void {
    this.silentSamples = 0;
  }

  [Symbol.dispose](): void {
    this.disposed.abort();
  }
}

export interface HttpRequest extends Pick<RequestInit, "method" | "headers" | "redirect"> {
  readonly body?: Uint8Array | string;
}

/** Sends a request and reads the whole response. Rejects if the transfer stalls. */
export async function fetchUnlessStalled(
  url: string | URL,
  request: HttpRequest,
  signal: AbortSignal,
  timeoutMs: number = STALL_TIMEOUT_MS,
  unobservedBytesPerMs: number = UNOBSERVED_BYTES_PER_MS,
  clock: Clock = systemClock,
): Promise<{ readonly response: Response; readonly body: Uint8Array }> {
  const stalled = new AbortController();
  const answered = new AbortController();
  const size = request.body?.length ?? 0;
  // `timeout` turns off Bun's own limit of five minutes.
  const init = {
    ...request,
    ...await getTrustOptions(),
    timeout: false,
    signal: AbortSignal.any([signal, stalled.signal]),
  };
  bytesInFlight += size;
  watchRequest(url, timeoutMs, unobservedBytesPerMs, clock, answered.signal).catch((error) => stalled.abort(error));
  const response = await fetch(url, init as RequestInit).finally(() => {
    bytesInFlight -= size;
    answered.abort();
  });
  using timer = new StallTimer(timeoutMs, clock);
  timer.signal.addEventListener("abort", () => stalled.abort(timer.signal.reason));
  const parts: Uint8Array[] = [];
  for await (const part of response.body ?? []) {
    parts.push(part);
    timer.restart();
  }
  return { response, body: concatBytes(parts) };
}

/**
 * Rejects if a request stalls before it is answered. Any data that leaves for the server counts as progress, because
 * requests may wait behind each other on one connection.
 */
async function watchRequest(
  url: string | URL,
  timeoutMs: number,
  unobservedBytesPerMs: number,
  clock: Clock,
  answered: AbortSignal,
): Promise<void> {
  let previous = new Map<string, number>();
  let silentSamples = 0;
  let unobservedBytes = bytesInFlight;
  while (await sleepUnlessAborted(clock, timeoutMs / SAMPLES_PER_TIMEOUT, answered)) {
    const queues = await readSendQueues(listPorts(url));
    // A socket that appears in only one sample may belong to an unrelated short request.
    const busy = [...queues.keys()].filter((socket) => previous.has(socket));
    const isMoving = busy.some((socket) => queues.get(socket) !== previous.get(socket));
    previous = queues;
    silentSamples = isMoving ? 0 : silentSamples + 1;
    unobservedBytes = Math.max(unobservedBytes, bytesInFlight);
    const silentMs = silentSamples * timeoutMs / SAMPLES_PER_TIMEOUT;
    const limitMs = timeoutMs + (busy.length > 0 ? 0 : unobservedBytes / unobservedBytesPerMs);
    if (silentMs >= limitMs && !answered.aborted) throw stallError(silentMs);
  }
}

/** Returns the ports to which a request for `url` may connect, directly or through a proxy. */
function listPorts(url: string | URL): number[] {
  return [url, ...PROXY_VARIABLES.map((name) => env[name] ?? "")].flatMap((address) => {
    const parsed = URL.parse(String(address));
    return parsed === null ? [] : [Number(parsed.port || (parsed.protocol === "https:" ? 443 : 80))];
  });
}

function stallError(silentMs: number): Error {
  return new Error(`it sent nothing for ${Math.round(silentMs / 1_000)} seconds`);
}

/**
 * Returns the bytes that the peer has not yet acknowledged, by socket, for this process's TCP connections to one of
 * `ports`. Sockets without such bytes are omitted. The result is empty where Linux's /proc cannot be read.
 * They show the progress of an upload, of which `fetch` reports none.
 */
async function readSendQueues(ports: readonly number[]): Promise<Map<string, number>> {
  // A file is missing on other systems, without IPv6, or if its descriptor has just been closed.
  const orEmpty = (read: Promise<string>) => read.catch(() => "");
  const descriptors = await readdir("/proc/self/fd").catch(() => []);
  const open = new Set(await Promise.all(descriptors.map((name) => orEmpty(readlink(`/proc/self/fd/${name}`)))));
  const tables = await Promise.all(["tcp", "tcp6"].map((name) => orEmpty(readFile(`/proc/self/net/${name}`, "utf8"))));
  const queues = new Map<string, number>();
  for (const line of tables.join("").split("\n")) {
    const [, , remote = "", , sizes = "", , , , , inode = ""] = line.trim().split(/\s+/);
    const port = parseInt(remote.split(":")[1] ?? "", 16);
    const bytes = parseInt(sizes, 16);
    if (bytes > 0 && ports.includes(port) && open.has(`socket:[${inode}]`)) queues.set(inode, bytes);
  }
  return queues;
}
