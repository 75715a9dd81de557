/** Measures the CPU time of a read through `marmot serve`, next to a minimal proxy on the same runtime. Needs wrk. */
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { freePort } from "../../../tests/harness/nats.ts";
import { startProgram } from "../../../tests/harness/process.ts";
import { request } from "../../../tests/harness/raw_http.ts";
import { findProgramRuntime } from "../../program_runtime.ts";
import { listProcessTree, readProcessName, startCpuMeter } from "../processes.ts";
import { Measurement, median } from "../results.ts";
import { measureSystems, type Scenario } from "../run.ts";
import { runWrk, timeRequest } from "../site/clients.ts";
import { type ServedNode, startSite } from "../site/served_site.ts";
import type { System } from "../systems.ts";

const MINIMAL_PROXY = fileURLToPath(new URL("../site/minimal_proxy.ts", import.meta.url));
const CLIENTS = 32;
const WARM_UP_SECONDS = 3;
const SERIES_SECONDS = 1;
const WRITE_INTERVAL_MS = 100;
const US_PER_SECOND = 1e6;

export const PROXY_COST: Scenario = {
  name: "proxy-cost",
  about: "The CPU time of a node and its broker for a read, on one of three nodes with --files.",
  measure: (run) =>
    measureSystems(
      run,
      (system) => new Measurement("proxy-cost", system.name, "8 KB pages", 0),
      (result, system) => compareReadCosts(result, system, run.quick ? 3 : 5),
    ),
};

/** A port, and the processes whose CPU time counts. */
interface Proxy {
  readonly port: number;
  readonly pids: readonly number[];
}

async function compareReadCosts(result: Measurement, system: System, count: number): Promise<string> {
  await using resources = new AsyncDisposableStack();
  const prepare = (folder: string) => mkdirSync(join(folder, "uploads"));
  const site = resources.use(await startSite(system, { nodes: 3, flags: ["--files", "uploads"], prepare }));
  const [writer, reader] = [site.nodes[0]!, site.nodes[1]!];
  const marmot = { port: reader.port, pids: [reader.process.pid, await findBroker(reader)] };
  const minimal = await startMinimalProxy(resources, system, reader);
  const { head } = await request(writer.port, "POST /row");
  const cookie = `Cookie: ${/^Set-Cookie: (.*?);/m.exec(head)![1]}`;
  await runWrk(minimal.port, CLIENTS, WARM_UP_SECONDS);
  await whileWriting(writer, () => runWrk(marmot.port, CLIENTS, WARM_UP_SECONDS));
  // Short alternating series keep changes in the machine's speed out of the ratios.
  const series: Record<"minimal" | "quiet" | "cookie" | "besideWrites", number>[] = [];
  while (series.length < count) {
    series.push({
      besideWrites: await whileWriting(writer, () => measureReadCost(marmot)),
      minimal: await measureReadCost(minimal),
      quiet: await measureReadCost(marmot),
      cookie: await measureReadCost(marmot, [cookie]),
    });
  }
  const readFactor = median(series.map(({ quiet, minimal }) => quiet / minimal));
  result.add({
    minimalReadCpu: median(series.map(({ minimal }) => minimal)),
    readCpu: median(series.map(({ quiet }) => quiet)),
    readFactor,
    cookieReadFactor: median(series.map(({ cookie, minimal }) => cookie / minimal)),
    busyReadFactor: median(series.map(({ besideWrites, minimal }) => besideWrites / minimal)),
  });
  return `${readFactor.toFixed(2)} times the minimal proxy`;
}

async function findBroker(node: ServedNode): Promise<number> {
  for (const pid of await listProcessTree(node.process.pid)) {
    if ((await readProcessName(pid)).startsWith("nats-server")) return pid;
  }
  throw new Error("The node has no broker");
}

async function startMinimalProxy(resources: AsyncDisposableStack, system: System, node: ServedNode): Promise<Proxy> {
  const { name, program } = await findProgramRuntime(system.program!);
  const runtime = name === "deno" ? [program, "run", "--quiet", "--allow-all", "--no-config"] : [program];
  const port = await freePort();
  const command = [...runtime, MINIMAL_PROXY, String(port), String(node.applicationPort), "app.db"];
  const proxy = resources.use(await startProgram(command, { cwd: node.folder }));
  await proxy.waitFor("listening");
  return { port, pids: [proxy.pid] };
}

/** Returns the microseconds of CPU time per read. */
async function measureReadCost({ port, pids }: Proxy, fields: readonly string[] = []): Promise<number> {
  const readCpuSeconds = await startCpuMeter(pids);
  const { requests } = await runWrk(port, CLIENTS, SERIES_SECONDS, fields);
  return await readCpuSeconds() * US_PER_SECOND / requests;
}

async function whileWriting<T>({ port }: ServedNode, action: () => Promise<T>): Promise<T> {
  let isRunning = true;
  const write = async () => {
    while (isRunning) await Promise.all([timeRequest({ ports: [port], method: "POST" }, 0), sleep(WRITE_INTERVAL_MS)]);
  };
  const [result] = await Promise.all([action().finally(() => isRunning = false), write()]);
  return result;
}
