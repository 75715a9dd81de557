/** Tests scheduled verification, which one node runs for the cluster and every node reports. */
import assert from "node:assert/strict";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { renderMetrics } from "../../src/http/metrics.ts";
import { connectBroker } from "../../src/nats/jetstream_broker.ts";
import { type Node, startNode } from "../../src/node/node.ts";
import { systemRuntime } from "../../src/runtime/system_runtime.ts";
import { formatStatus, readStatus } from "../../src/state/status.ts";
import { waitUntil } from "../harness/processes/cluster.ts";
import { createRecordingLog } from "../harness/doubles/recording_log.ts";
import { startNatsServer } from "../harness/servers/nats.ts";
import { runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const VERIFY_INTERVAL_MS = 300;
/** The number of polls in three intervals. Each of the two nodes polls ten times per interval. */
const IDLE_POLLS = 60;
/** SQLite authorizer codes: the INSERT action, and the results that allow or skip an action. */
const INSERT = 18;
const [OK, IGNORE] = [0, 2];

test("every node reports the last verification and the number of differing rows", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  const paths = ["a.db", "b.db"].map((name) => folder.file(name));
  const nodes: Node[] = [];
  let polls = 0;
  let readLastSequence = () => Promise.resolve(0);
  for (const dbPath of paths) {
    const app = new DatabaseSync(dbPath);
    app.exec("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    app.close();
    const log = createRecordingLog();
    const connect = async () => {
      const broker = await connectBroker({ urls: [server.url] }, log);
      const { registry: { readWatched }, streams: [stream] } = broker;
      Object.assign(broker.registry, {
        readWatched: (key: string) => {
          if (key === "verify") polls++;
          return readWatched!.call(broker.registry, key);
        },
      });
      readLastSequence = async () => (await stream!.state()).lastSequence;
      return broker;
    };
    nodes.push(await startNode({ dbPath, connect, runtime: systemRuntime(log), verifyEveryMs: VERIFY_INTERVAL_MS }));
  }
  const app = new DatabaseSync(paths[0]!, { timeout: 5_000 });
  const allReport = async (rows: number, differences: number) => {
    const found = await Promise.all(paths.map(async (path) => (await readStatus(path)).verified));
    return found.every((last) => last?.rows === rows && last.differences === differences);
  };
  try {
    app.exec("INSERT INTO t VALUES (1, 'one'), (1 << 60, 'two')");
    await waitUntil("both nodes report two identical rows", () => allReport(2, 0));
    // After that, the nodes publish nothing until the next write.
    let idleSince = { sequence: 0, polls: 0 };
    await waitUntil("the stream is idle", async () => {
      const lastSequence = await readLastSequence();
      if (lastSequence !== idleSince.sequence) idleSince = { sequence: lastSequence, polls };
      return polls > idleSince.polls + IDLE_POLLS;
    });
    app.setAuthorizer((action, into) => action === INSERT && into?.startsWith("__marmot__") ? IGNORE : OK);
    app.exec("UPDATE t SET v = 'unseen' WHERE id = 1 << 60");
    await waitUntil("both nodes report one differing row", () => allReport(2, 1));
    const report = await readStatus(paths[1]!);
    assert.match(
      formatStatus(report),
      /^compared +2 rows at .*: 1 differ \(run marmot verify \S+\.db to list them\)$/m,
    );
    assert.match((await renderMetrics(report, undefined)).text, /^marmot_verified_differences 1$/m);
  } finally {
    app.close();
    await Promise.all(nodes.map((node) => node.stop()));
  }
});

test("marmot verify succeeds although the node's first status poll fails", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  const [dbPath, log] = [folder.file("a.db"), createRecordingLog()];
  let statusPolls = 0;
  const connect = async () => {
    const broker = await connectBroker({ urls: [server.url] }, log);
    const { registry } = broker;
    const put = registry.put!.bind(registry);
    registry.put = (key, text) =>
      key === "poll.request" && ++statusPolls === 1 ? Promise.reject(new Error("no leader")) : put(key, text);
    return broker;
  };
  const node = await startNode({ dbPath, create: true, connect, runtime: systemRuntime(log) });
  try {
    const command = [...marmotCommand(), "verify", "--db-path", dbPath, "--nats-url", server.url, "--json"];
    const { stdout, stderr } = await runProgram(command);
    assert.match(stdout, /"finished": ?"/, stderr);
    assert.ok(statusPolls >= 2, String(statusPolls));
  } finally {
    await node.stop();
  }
});

test("marmot verify compares a running node whose response to one status poll is lost", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  await using cleanup = new AsyncDisposableStack();
  const log = createRecordingLog();
  const lost = { isArmed: false, polls: new Set<string>() };
  for (const name of ["a.db", "b.db"]) {
    const dbPath = folder.file(name);
    const app = new DatabaseSync(dbPath);
    app.exec("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    app.close();
    const connect = async () => {
      const broker = await connectBroker({ urls: [server.url] }, log);
      const { registry } = broker;
      const put = registry.put!.bind(registry);
      registry.put = (key, text) => {
        if (name === "a.db" || !lost.isArmed || !key.startsWith("report.")) return put(key, text);
        const { call } = JSON.parse(text);
        if (lost.polls.size === 0 && call) lost.polls.add(call);
        return lost.polls.has(call) ? Promise.resolve() : put(key, text);
      };
      return broker;
    };
    const node = await startNode({ dbPath, connect, runtime: systemRuntime(log) });
    cleanup.defer(() => node.stop());
    await node.settled();
  }
  const run = (...command: string[]) =>
    runProgram([...marmotCommand(), ...command, "--db-path", folder.file("a.db"), "--nats-url", server.url, "--json"]);
  await waitUntil("both nodes are listed", async () => (await run("nodes")).stdout.includes("b.db"));
  lost.isArmed = true;
  const { code, stdout, stderr } = await run("verify");
  const { nodes, silent } = JSON.parse(stdout);
  assert.deepEqual([code, nodes.length, silent, lost.polls.size], [0, 2, [], 1], stderr);
});
