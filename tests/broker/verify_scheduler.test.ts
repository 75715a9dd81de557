/** The nodes of a cluster compare their tables by themselves, one for all, and each of them says what was found. */
import assert from "node:assert/strict";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { renderMetrics } from "../../src/http/metrics.ts";
import { connectBroker } from "../../src/nats/jetstream_broker.ts";
import { type Node, startNode } from "../../src/node/node.ts";
import { systemRuntime } from "../../src/runtime/system_runtime.ts";
import { formatStatus, readStatus } from "../../src/state/status.ts";
import { waitUntil } from "../harness/cluster.ts";
import { createRecordingLog } from "../harness/recording_log.ts";
import { startNatsServer } from "../harness/nats.ts";
import { tempFolder } from "../harness/tmp.ts";

const EVERY_MS = 300;
/** Ten looks in each of these, of two nodes */
const LOOKS = 60;
/** Of SQLite's authorizer: an INSERT, and what leaves it out */
const INSERT = 18;
const [OK, IGNORE] = [0, 2];

test("each node says when all tables were compared, and how many rows differ", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  const paths = ["a.db", "b.db"].map((name) => folder.file(name));
  const nodes: Node[] = [];
  let looks = 0;
  let end = () => Promise.resolve(0);
  for (const dbPath of paths) {
    const app = new DatabaseSync(dbPath);
    app.exec("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    app.close();
    const log = createRecordingLog();
    const connect = async () => {
      const broker = await connectBroker({ urls: [server.url] }, log);
      const { registry: { change }, streams: [stream] } = broker;
      Object.assign(broker.registry, {
        change: (...args: Parameters<NonNullable<typeof change>>) => {
          if (args[0] === "verify") looks++;
          return change!.apply(broker.registry, args);
        },
      });
      end = async () => (await stream!.state()).lastSequence;
      return broker;
    };
    nodes.push(await startNode({ dbPath, connect, runtime: systemRuntime(log), verifyEveryMs: EVERY_MS }));
  }
  const app = new DatabaseSync(paths[0]!, { timeout: 5_000 });
  const says = async (rows: number, differences: number) => {
    const found = await Promise.all(paths.map(async (path) => (await readStatus(path)).verified));
    return found.every((last) => last?.rows === rows && last.differences === differences);
  };
  try {
    app.exec("INSERT INTO t VALUES (1, 'one'), (2, 'two')");
    await waitUntil("two rows are equal", () => says(2, 0));
    // then they publish nothing until somebody writes again
    let quiet = { end: 0, looks: 0 };
    await waitUntil("nothing is published", async () => {
      const at = await end();
      if (at !== quiet.end) quiet = { end: at, looks };
      return looks > quiet.looks + LOOKS;
    });
    app.setAuthorizer((action, into) => action === INSERT && into?.startsWith("__marmot__") ? IGNORE : OK);
    app.exec("UPDATE t SET v = 'unseen' WHERE id = 2");
    await waitUntil("one of them differs", () => says(2, 1));
    const report = await readStatus(paths[1]!);
    assert.match(formatStatus(report), /^compared +2 rows at .*: 1 differ \(marmot verify names them\)$/m);
    assert.match((await renderMetrics(report, undefined)).text, /^marmot_verified_differences 1$/m);
  } finally {
    app.close();
    await Promise.all(nodes.map((node) => node.stop()));
  }
});
