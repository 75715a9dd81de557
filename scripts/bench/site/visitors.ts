/** Measures how long a site's visitors go without a successful write or read. */
import { setTimeout as sleep } from "node:timers/promises";

const PAUSE_MS = 300;
const TIMEOUT_MS = 120_000;

export interface Waits {
  /** In seconds, including the requests that failed before the next success. */
  longestWrite: number;
  longestRead: number;
  visitorErrors: number;
}

/** Runs one visitor per port until `stop`. Its reads run beside its writes, and carry the cookie of the last one. */
export async function runVisitors(ports: readonly number[], stop: AbortSignal): Promise<Waits> {
  const waits: Waits = { longestWrite: 0, longestRead: 0, visitorErrors: 0 };
  const cookies = new Map<number, string>();
  const send = async (port: number, method: string) => {
    const options = { method, headers: { cookie: cookies.get(port) ?? "" }, signal: AbortSignal.timeout(TIMEOUT_MS) };
    const response = await fetch(`http://127.0.0.1:${port}/issue`, options);
    await response.arrayBuffer();
    for (const cookie of response.headers.getSetCookie()) cookies.set(port, cookie.split(";")[0]!);
    return response.ok;
  };
  const repeat = async (port: number, method: string, figure: "longestWrite" | "longestRead") => {
    for (let since: number | undefined; !stop.aborted; await sleep(PAUSE_MS)) {
      since ??= performance.now();
      const isServed = await send(port, method).catch(() => false);
      waits[figure] = Math.max(waits[figure], (performance.now() - since) / 1_000);
      if (isServed) since = undefined;
      else waits.visitorErrors++;
    }
  };
  await Promise.all(
    ports.flatMap((port) => [repeat(port, "POST", "longestWrite"), repeat(port, "GET", "longestRead")]),
  );
  return waits;
}
