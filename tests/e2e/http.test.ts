/** Tests the `--http` server: health checks, Prometheus metrics, and the dashboard's state. */
import assert from "node:assert/strict";
import { statSync } from "node:fs";
import { request } from "node:http";
import { test as plainTest } from "node:test";
import { type Cluster, isolatedClusterTests, waitUntil } from "../harness/processes/cluster.ts";
import { tokenHeader } from "../harness/observers/http_token.ts";
import { freePort } from "../harness/servers/nats.ts";
import { runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const EXIT_USAGE = 2;
const TABLE = "PRAGMA journal_mode = WAL; CREATE TABLE page(id INTEGER PRIMARY KEY, body)";
const test = isolatedClusterTests({ prepare: TABLE });

interface HttpResponse {
  readonly status: number | undefined;
  readonly text: string;
}

/** Sends a request with `node:http`, because `fetch` does not allow overriding the Host header. */
function get(port: number, path: string, headers: Record<string, string> = {}, method = "GET"): Promise<HttpResponse> {
  return new Promise((resolve, reject) => {
    const outgoing = request({ port, host: "127.0.0.1", path, headers, method }, (response) => {
      let text = "";
      response.setEncoding("utf8").on("data", (chunk: string) => text += chunk);
      response.once("end", () => resolve({ status: response.statusCode, text }));
    });
    outgoing.once("error", reject).end();
  });
}

/** Restarts the first node with an HTTP server and returns its port. */
async function restartWithHttp({ a }: Cluster): Promise<number> {
  const port = await freePort();
  await a.stop();
  await a.start("--http", `127.0.0.1:${port}`);
  // Connections are refused until the server is listening.
  const isReady = () => get(port, "/readyz").then(({ status }) => status === 200, () => false);
  await waitUntil("the node is ready", isReady, { nodes: [a] });
  return port;
}

test("/readyz fails during a broker outage while /healthz succeeds", async (cluster) => {
  const { a, b, server } = cluster;
  const port = await restartWithHttp(cluster);
  assert.deepEqual(await get(port, "/healthz"), { status: 200, text: "ok\n" });
  await b.app.run("INSERT INTO page VALUES (1, 'x')");
  // `sync` waits only for changes that are in the stream.
  await cluster.settled({ nodes: [b] });
  assert.deepEqual(await get(port, "/readyz?sync"), { status: 200, text: "ok\n" });
  assert.equal(await a.app.value("SELECT count(*) FROM page"), 1);
  await server!.stop();
  const isUnready = async () => (await get(port, "/readyz")).status === 503;
  await waitUntil("/readyz reports the outage", isUnready, { nodes: [a] });
  assert.match((await get(port, "/readyz")).text, /broker is unreachable/);
  assert.equal((await get(port, "/healthz")).status, 200);
  await a.app.run("INSERT INTO page VALUES (2, 'x')");
  const isPending = async () => /^marmot_pending_changes 1$/m.test((await get(port, "/metrics")).text);
  await waitUntil("the metrics count the pending change", isPending, { nodes: [a] });
  await server!.restart();
  await waitUntil("the node is ready again", async () => !await isUnready(), { nodes: [a] });
});

test("rejects requests with a foreign Host or Origin, an unsupported method or an unknown path", async (cluster) => {
  const port = await restartWithHttp(cluster);
  const getStatus = async (headers: Record<string, string>, method?: string) =>
    (await get(port, "/state", { ...tokenHeader(cluster.a.path), ...headers }, method)).status;
  assert.equal(await getStatus({}), 200);
  assert.equal(await getStatus({ origin: `http://127.0.0.1:${port}` }), 200);
  assert.equal(await getStatus({ host: "evil.example" }), 403);
  assert.equal(await getStatus({ host: `evil.example:${port}` }), 403);
  assert.equal(await getStatus({ origin: "http://evil.example" }), 403);
  assert.equal(await getStatus({}, "POST"), 405);
  assert.equal((await get(port, "/none")).status, 404);
  assert.equal((await get(port, "//")).status, 400);
});

test("rows need the token that `marmot status DATABASE` prints, which outlasts a restart", async (cluster) => {
  const { path } = cluster.a;
  await restartWithHttp(cluster);
  const headers = tokenHeader(path);
  const port = await restartWithHttp(cluster);
  for (const route of ["/state", "/changes", "/changes?token=", "/state?token=guess", "/x/../state"]) {
    const { status, text } = await get(port, route);
    assert.equal(status, 403, route);
    assert.match(text, /address that `marmot status DATABASE` prints/);
  }
  assert.equal((await get(port, "/changes", headers, "HEAD")).status, 200);
  assert.equal(statSync(`${path}-marmot/http-token`).mode & 0o077, 0);
  const { stdout } = await runProgram([...marmotCommand(), "status", path]);
  const address = new URL(/^dashboard +(\S+)$/m.exec(stdout)![1]!);
  assert.equal(address.host, `127.0.0.1:${port}`);
  assert.equal((await get(port, `/state${address.search}`)).status, 200);
});

plainTest("requires a token to listen on a non-loopback address", async () => {
  await using folder = await tempFolder();
  const command = [...marmotCommand(), "--db-path", folder.file("my.db"), "--create", "--http"];
  const open = await runProgram([...command, `0.0.0.0:${await freePort()}`]);
  assert.equal(open.code, EXIT_USAGE, open.stderr);
  assert.match(open.stderr, /--http-token-file/);
});

test("the dashboard's state has only unresolved conflicts, with long values shortened", async (cluster) => {
  const { a, b, whileFrozen } = cluster;
  const port = await restartWithHttp(cluster);
  await whileFrozen(async () => {
    for (const { app } of [a, b]) {
      await app.run("INSERT INTO page VALUES (1, randomblob(100000)), (2, hex(randomblob(50000)))");
    }
  });
  const readState = async () => (await get(port, "/state", tokenHeader(a.path))).text;
  await waitUntil("both conflicts are shown", async () => JSON.parse(await readState()).conflicts.length === 2, {
    nodes: [a],
  });
  const state = await readState();
  assert.match(state, /"blob \(100 KB\)"/);
  assert.match(state, /"[0-9A-F]{500}… \(100 KB\)"/);
  const [dismissed, kept] = JSON.parse(state).conflicts;
  const { code, stderr } = await runProgram([...marmotCommand(), ...dismissed.dismissCommand.split(" ").slice(1)]);
  assert.equal(code, 0, stderr);
  assert.deepEqual(JSON.parse(await readState()).conflicts, [kept]);
});
