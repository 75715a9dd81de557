/** Sends requests to a site: one at a time from this process, or concurrently with wrk. */
import { writeFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { waitUntil } from "../../../tests/harness/processes/cluster.ts";
import { runProgram } from "../../../tests/harness/runner/process.ts";
import { tempFolder } from "../../../tests/harness/runner/tmp.ts";
import { median } from "../results.ts";

const TIMEOUT_MS = 40_000;
const SETTLE_MS = 500;
/** dqlite's server reports a failure with status 200 and a body that starts like this. */
const ERROR_PREFIX = "Error";

/** The ports of a site's nodes, and the method of the requests. */
export interface Site {
  readonly ports: readonly number[];
  /** The address for each port, if it is not on loopback. */
  readonly hosts?: readonly string[];
  readonly method: "GET" | "POST" | "PUT";
  readonly path?: string;
  /** The body of a write. */
  readonly body?: string;
}

/** Sends a request to the node whose turn it is. Returns its duration in milliseconds. */
export async function timeRequest(site: Site, turn: number, path = site.path ?? "/issue"): Promise<number> {
  const { ports, hosts, method } = site;
  const options = { method, body: method === "GET" ? null : site.body ?? "x", signal: AbortSignal.timeout(TIMEOUT_MS) };
  const start = performance.now();
  const index = turn % ports.length;
  const response = await fetch(`http://${hosts?.[index] ?? "127.0.0.1"}:${ports[index]}${path}`, options);
  const body = await response.text();
  if (!response.ok || body.startsWith(ERROR_PREFIX)) throw new Error(`${method} failed (${response.status}): ${body}`);
  return performance.now() - start;
}

export async function waitUntilWritable(site: Site): Promise<void> {
  for (const [turn, port] of site.ports.entries()) {
    await waitUntil(`port ${port} accepts a write`, () => timeRequest(site, turn).then(() => true, () => false));
  }
}

/** Returns the median duration of one client's requests, which go to the nodes in turn. */
export async function measureLatency(site: Site, count: number): Promise<number> {
  const durations: number[] = [];
  while (durations.length < count) {
    durations.push(await timeRequest(site, durations.length));
  }
  return median(durations);
}

/** Returns the median latencies of `count` writes and of as many reads, each after that many requests to warm up. */
export async function measureRequests(site: Site, count: number): Promise<{ consecutiveP50: number; readP50: number }> {
  const measureWarm = async (requests: Site) => {
    await measureLatency(requests, count);
    return await measureLatency(requests, count);
  };
  await waitUntilWritable(site);
  return { consecutiveP50: await measureWarm(site), readP50: await measureWarm({ ...site, method: "GET" }) };
}

/** Returns the successful writes per second of clients that are divided among the nodes. */
export async function measureWriteRate({ ports, method }: Site, clients: number, seconds: number): Promise<number> {
  await using folder = await tempFolder();
  await writeFile(
    folder.file("write.lua"),
    `wrk.method, wrk.body, successes = "${method}", "x", 0
    function setup(thread) worker = thread end
    function response(status, _, body)
      if status == 200 and not body:find("^${ERROR_PREFIX}") then successes = successes + 1 end
    end
    function done(summary) print("rate " .. worker:get("successes") * 1e6 / summary.duration) end`,
  );
  const wrk = ["wrk", "-t1", `-c${clients / ports.length}`, `-d${seconds}s`, "-s", folder.file("write.lua")];
  const rates = await Promise.all(ports.map(async (port) => {
    const { stdout, stderr } = await runProgram([...wrk, `http://127.0.0.1:${port}/issue`]);
    const rate = Number(/^rate (.+)/m.exec(stdout)?.[1]);
    if (Number.isNaN(rate) || stdout.includes("Non-2xx")) throw new Error(`Requests failed:\n${stdout}${stderr}`);
    return rate;
  }));
  // wrk leaves requests running.
  await sleep(SETTLE_MS);
  await waitUntilWritable({ ports, method });
  return rates.reduce((sum, rate) => sum + rate);
}
