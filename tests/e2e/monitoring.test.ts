/** Runs the examples in docs/guide/monitor.md. */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { mkdir, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test as plainTest } from "node:test";
import { connectBroker, startNode, systemRuntime } from "../../mod.ts";
import { EXIT } from "../../src/core/errors.ts";
import { renderMetrics } from "../../src/http/metrics.ts";
import { parsePosition } from "../../src/state/position.ts";
import { readStatus } from "../../src/state/status.ts";
import {
  type Cluster,
  isolatedClusterTests,
  startCluster,
  type TestNode,
  waitUntil,
} from "../harness/processes/cluster.ts";
import { freePort } from "../harness/servers/nats.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand, PROJECT } from "../harness/runner/runtime.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { soakOnly } from "../harness/runner/soak.ts";

const GUIDE = ["guide/monitor.md", "operate/troubleshoot.md", "reference/http.md"]
  .map((page) => readFileSync(join(PROJECT, "docs", page), "utf8")).join("\n");
const NOTES = "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body TEXT)";
const FAILURE = 1;
const USAGE = 2;

const test = isolatedClusterTests({ prepare: NOTES });

/** Returns the code blocks of a language in one section of the guide. */
function findCodeBlocks(language: string, section: string): string[] {
  const text = GUIDE.split(/^## /m).find((part) => part.startsWith(section)) ?? "";
  return [...text.matchAll(new RegExp(`^\`\`\`${language}\\n(.*?)^\`\`\``, "gms"))].map(([, block]) => block!);
}

/** Restarts each node with an HTTP server and returns the ports. */
async function restartWithHttp({ nodes }: Cluster): Promise<number[]> {
  return await Promise.all(nodes.map(async (node) => {
    const port = await freePort();
    await node.stop();
    await node.start("--http", `127.0.0.1:${port}`);
    const isReady = () => fetch(`http://127.0.0.1:${port}/readyz`).then(({ ok }) => ok, () => false);
    await waitUntil(`${node.name} is ready`, isReady, { nodes: [node] });
    return port;
  }));
}

/** Runs a section's first shell block on the cluster's databases and returns its standard output. */
async function runShellExample(section: string, { a, b, folder }: Cluster): Promise<string> {
  const marmot = marmotCommand().map((word) => `'${word}'`).join(" ");
  const commands = findCodeBlocks("sh", section)[0]!.replaceAll("other.db", b.path).replaceAll("app.db", a.path)
    .replaceAll("/etc/prometheus", folder.path).replace("packaging", join(PROJECT, "packaging"));
  const result = await runProgram(["bash", "-ec", `marmot() { ${marmot} "$@"; }\n${commands}`], { cwd: folder.path });
  assert.equal(result.code, 0, result.stderr + result.stdout);
  return result.stdout;
}

test("marmot wait returns only after the node has reached the given position", async (cluster) => {
  const { a, b } = cluster;
  const wait = (node: TestNode, ...args: string[]) =>
    runProgram([...marmotCommand(), "wait", "--db-path", node.path, ...args]);
  assert.match(await runShellExample("Read your own writes", cluster), /^[0-9a-f]{8}-\d+\n[0-9a-f]{8}-\d+\n$/);

  b.freeze();
  await a.app.run("INSERT INTO notes VALUES (1, 'x')");
  const position = (await wait(a)).stdout.trim();
  const timedOut = await wait(b, position, "--timeout", "1s");
  assert.deepEqual([timedOut.code, timedOut.stdout], [FAILURE, ""]);
  assert.match(timedOut.stderr, /Gave up waiting: timed out after 1 s on \S+b\.db: the node is at/);
  const waiting = wait(b, position);
  b.thaw();
  assert.equal((await waiting).code, 0);
  assert.equal(await b.app.value("SELECT body FROM notes"), "x");

  assert.throws(() => parsePosition("yesterday"), /expected a position such as/);
  const other = await wait(b, "00000000-1");
  assert.equal(other.code, USAGE, other.stderr);
  await b.stop();
  const stopped = wait(a, "--nodes", "all", "--timeout", "1s");
  assert.match((await wait(b, position.replace(/\d+$/, "99999"))).stderr, /Marmot is not running on/);
  assert.match((await stopped).stderr, /b\.db has been stopped since/);
});

test("marmot wait --nodes all outlasts a broker outage within its timeout", async ({ a, server }) => {
  const wait = (timeout: string) =>
    runProgram([...marmotCommand(), "wait", a.path, "--nodes", "all", "--timeout", timeout]);
  assert.equal((await wait("60s")).code, 0);
  await server!.kill();
  const waiting = wait("60s");
  // The second of these starts later than that command, which has therefore met the outage too.
  for (const timeout of ["1s", "3s"]) {
    const expired = await wait(timeout);
    assert.equal(expired.code, EXIT.broker, expired.stderr);
  }
  await server!.restart();
  const { code, stderr } = await waiting;
  assert.equal(code, 0, stderr);
});

test("the library's change feed yields changes from other nodes until the node stops", async ({ a, b, server }) => {
  await a.stop();
  const log = { debug() {}, info() {}, warn() {}, error() {} };
  const connect = () => connectBroker({ urls: [server!.url] }, log);
  const node = await startNode({ dbPath: a.path, connect, runtime: systemRuntime(log) });
  const printed: unknown[][] = [];
  const [example] = findCodeBlocks("ts", "Change feed");
  const AsyncFunction = Object.getPrototypeOf(async () => {}).constructor;
  const following: Promise<void> = new AsyncFunction("node", "console", example)(node, {
    log: (...words: unknown[]) => printed.push(words),
  });
  await b.app.run("INSERT INTO notes VALUES (5, 'x')");
  await waitUntil("the example prints the change", () => Promise.resolve(printed.length > 0), { nodes: [b] });
  assert.deepEqual(printed[0]!.slice(1), ["notes", { id: 5 }, { id: 5, body: "x" }]);
  await node.stop();
  await following;
});

const APPLICATION = `
import sqlite3, sys
from wsgiref.simple_server import make_server

def notes(environ, start_response):
    db = sqlite3.connect(sys.argv[2], timeout=10)
    if environ["REQUEST_METHOD"] == "POST":
        db.execute("INSERT INTO notes(body) VALUES ('written')")
        db.commit()
    found = db.execute("SELECT count(*) FROM notes").fetchone()[0]
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [str(found).encode()]

MARMOT = "http://127.0.0.1:" + sys.argv[1]
server = make_server("127.0.0.1", 0, reads_own_writes(notes))
print("listens on", server.server_port, flush=True)
server.serve_forever()
`;

test("the guide's cookie middleware lets a client read its own writes on another node", async (cluster) => {
  const { a, b, folder } = cluster;
  const ports = await restartWithHttp(cluster);
  await writeFile(folder.file("app.py"), findCodeBlocks("python", "Read your own writes")[0]! + APPLICATION);
  const start = async (node: TestNode, index: number) => {
    const command = ["python3", folder.file("app.py"), String(ports[index]), node.path];
    const program = await startProgram(command, { env: { no_proxy: "127.0.0.1" } });
    const [, port] = await program.waitFor(/listens on (\d+)/);
    return { program, url: `http://127.0.0.1:${port}/` };
  };
  const one = await start(a, 0);
  await using _one = one.program;
  const other = await start(b, 1);
  await using _other = other.program;

  await b.freezeWhenUnlocked();
  const written = await fetch(one.url, { method: "POST" });
  const [cookie = ""] = written.headers.getSetCookie()[0]?.split(";") ?? [];
  assert.match(cookie, /^position=/, one.program.output);
  assert.equal(await (await fetch(other.url)).text(), "0");
  const reading = fetch(other.url, { headers: { cookie } });
  b.thaw();
  assert.equal(await (await reading).text(), "1", other.program.output);
});

interface Rule {
  readonly name: string;
  readonly health: string;
  readonly state: string;
}

soakOnly(plainTest)("Prometheus accepts the rules and dashboard, and alerts if the broker is down", async (context) => {
  if (!await haveProgram(context, ["prometheus", "--version"])) return;
  await using cluster = await startCluster({ prepare: NOTES });
  const { a, b, server, folder, converged } = cluster;
  await a.app.run("INSERT INTO notes VALUES (1, 'x')");
  await b.app.run("INSERT INTO notes VALUES (2, 'y')");
  await converged();
  await mkdir(folder.file("store"));
  const store = ["--store", folder.file("store")];
  const snapshot = await runProgram([...marmotCommand(), "snapshot", "--db-path", a.path, ...store]);
  assert.equal(snapshot.code, 0, snapshot.stderr);
  const [port, web] = [await freePort(), await freePort()];
  await a.stop();
  await a.start("--http", `127.0.0.1:${port}`, ...store);

  await runShellExample("Prometheus and Grafana", cluster);
  const alerts = readFileSync(folder.file("alerts.yml"), "utf8");
  const settings = readFileSync(folder.file("prometheus.yml"), "utf8").replace("9180", String(port))
    .replaceAll("15s", "1s");
  await writeFile(folder.file("prometheus.yml"), settings);
  await writeFile(folder.file("alerts.yml"), alerts.replace(/for: \d+m/g, "for: 1s"));
  await using prometheus = await startProgram([
    ...["prometheus", `--config.file=${folder.file("prometheus.yml")}`, `--web.listen-address=127.0.0.1:${web}`],
    `--storage.tsdb.path=${folder.file("prometheus")}`,
  ]);
  await prometheus.waitFor("ready to receive web requests");
  const callApi = async (path: string) => {
    const response = await fetch(`http://127.0.0.1:${web}/api/v1/${path}`);
    return (await response.json()).data;
  };
  const query = async (text: string): Promise<unknown[]> =>
    (await callApi(`query?query=${encodeURIComponent(text.replaceAll("$__rate_interval", "1m"))}`)).result;
  await waitUntil("Prometheus has scraped the node", async () => (await query("marmot_ready == 1")).length > 0, {
    nodes: [a],
  });

  const dashboard: { panels: { title: string; targets: { expr: string }[] }[] } = JSON.parse(
    readFileSync(join(PROJECT, "packaging", "monitoring", "grafana.json"), "utf8"),
  );
  const expressions = dashboard.panels.flatMap(({ targets }) => targets.map(({ expr }) => expr));
  for (const expression of expressions) assert.ok(Array.isArray(await query(expression)), expression);
  const metrics = await (await fetch(`http://127.0.0.1:${port}/metrics`)).text();
  const metricNames = new Set([alerts, ...expressions].join().match(/\bmarmot_\w+/g));
  for (const name of metricNames) assert.match(metrics, new RegExp(`^# TYPE ${name} `, "m"), name);
  const rendered = await renderMetrics({ ...await readStatus(a.path), restored: "2026-01-31T12:00:00Z" }, undefined);
  assert.match(rendered.text, /^marmot_last_verified_restore_timestamp_seconds 1769860800$/m);

  await server!.stop();
  const rules = async (): Promise<Rule[]> => (await callApi("rules")).groups[0].rules;
  const isFiring = async () =>
    (await rules()).some(({ name, state }) => name === "MarmotNotReady" && state === "firing");
  await waitUntil("the MarmotNotReady alert fires", isFiring, { nodes: [a] });
  for (const { name, health } of await rules()) assert.equal(health, "ok", name);
});

test("marmot diagnose writes a report without rows or secrets", async (cluster) => {
  const { a, folder, converged } = cluster;
  await a.app.script("CREATE TABLE codes(id INTEGER PRIMARY KEY, code TEXT DEFAULT 'geheim-default')");
  await a.app.run("INSERT INTO notes VALUES (1, 'geheim-row')");
  await converged({ nodes: [a] });
  assert.match(
    await runShellExample("Check node health", cluster),
    /\nposition {3}[0-9a-f]{8}-\d+ \(for marmot wait on another node\)\n[^]* is replicating\.\n$/,
  );
  assert.match(await runShellExample("Report a bug", cluster), /^Wrote \S+\/marmot-diagnosis\.json\. /);
  const file = folder.file("report.json");
  const unreachable = `127.0.0.1:${await freePort()}`;
  const env = { MARMOT_STORE_SECRET: "geheim-secret", MARMOT_NATS_URL: `nats://me:geheim-password@${unreachable}` };
  const command = [...marmotCommand(), "diagnose", "--db-path", a.path, "--to", file];
  const { code, stderr } = await runProgram(command, { env });
  assert.equal(code, 0, stderr);
  const text = readFileSync(file, "utf8");
  assert.doesNotMatch(text, /geheim/);
  const report = JSON.parse(text);
  assert.match(report.versions.join(), /^marmot \d/);
  assert.deepEqual(report.database.tables.map(({ name }: { name: string }) => name).toSorted(), ["codes", "notes"]);
  assert.equal(report.status.running, true);
  // The broker is unreachable. The report records the error and is still written.
  assert.ok(report.nodes.error.includes(unreachable), report.nodes.error);
  assert.match((await runProgram(command)).stderr, /^marmot: Cannot write \S+report\.json: .*--to/);
});
