/** Tests that no writes are lost when the broker is killed, frozen or restarted. */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";
import {
  type Cluster,
  clusterTests,
  isolatedClusterTests,
  type TestNode,
  waitUntil,
} from "../harness/processes/cluster.ts";
import { runProgram, WAIT_TIMEOUT_MS } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { SlowLink } from "../harness/faults/slow_link.ts";

const OUTAGE_MS = 6_000;
const FROZEN_MS = 8_000;
const LINK_BYTES_PER_SECOND = 8 * 1024 * 1024;
const PREPARE =
  "PRAGMA journal_mode = WAL; CREATE TABLE t(id TEXT PRIMARY KEY, n INTEGER, v); CREATE TABLE u(id INTEGER PRIMARY KEY, v UNIQUE)";

const test = clusterTests({ localSchemas: true, prepare: PREPARE });

/** Returns a Python script that writes every few milliseconds and reports how many rows it added. No write may fail. */
const writerScript = (name: string, forMs: number) =>
  `end = time.time() + ${forMs / 1000}
i = 0
while time.time() < end:
    db.execute("BEGIN IMMEDIATE")
    db.execute("INSERT INTO t VALUES ('${name}' || (SELECT count(*) FROM t WHERE id LIKE '${name}%'), ?, ?)", (i, b"x" * (i % 300)))
    db.execute("INSERT OR REPLACE INTO t VALUES ('same', ?, '${name}')", (i,))
    db.execute("INSERT OR REPLACE INTO u VALUES (?, ?)", (i % 17, i % 23))
    db.execute("COMMIT")
    i += 1
    time.sleep(0.004)
result = i`;

/** Counts each writer's rows on each node. Opens its own connections, because the applications are busy writing. */
function countRowsByWriter(nodes: readonly TestNode[]): number[] {
  return nodes.flatMap(({ path }) => {
    const db = new DatabaseSync(path, { readOnly: true, timeout: WAIT_TIMEOUT_MS });
    try {
      const count = db.prepare("SELECT count(*) AS n FROM t WHERE id LIKE ?");
      return nodes.map(({ name }) => Number(count.get(`${name}%`)!.n));
    } finally {
      db.close();
    }
  });
}

/**
 * Writes on all nodes for `forMs` and injects a fault as soon as the writes are being replicated. Then asserts that
 * every node has every row.
 */
async function duringWrites(
  { nodes, converged }: Cluster,
  forMs: number,
  injectFault: () => Promise<void>,
): Promise<void> {
  const before = await nodes[0]!.app.value("SELECT count(*) FROM t WHERE id <> 'same'");
  const initialCounts = countRowsByWriter(nodes);
  const writing = Promise.all(nodes.map(({ app, name }) => app.python(writerScript(name, forMs))));
  const hasNewRows = () => countRowsByWriter(nodes).every((count, index) => count > initialCounts[index]!);
  await waitUntil("every node has new rows from every writer", () => Promise.resolve(hasNewRows()), { nodes });
  await injectFault();
  const written = (await writing).map(Number).reduce((sum, rows) => sum + rows, 0);
  await converged();
  assert.equal(await nodes[0]!.app.value("SELECT count(*) FROM t WHERE id <> 'same'"), Number(before) + written);
  for (const node of nodes) await node.assertRunning();
}

test("replicates rows written during a broker outage", async (cluster) => {
  await duringWrites(cluster, OUTAGE_MS + 2_000, async () => {
    await cluster.server!.kill();
    await sleep(OUTAGE_MS);
    await cluster.server!.restart();
  });
});

test("neither loses nor duplicates rows when the broker is killed repeatedly", async (cluster) => {
  await duringWrites(cluster, 6_000, async () => {
    for (let i = 0; i < 5; i++) {
      await sleep(300 + 170 * i);
      await cluster.server!.kill();
      await cluster.server!.restart();
    }
  });
});

test("resumes replication after the broker hangs with its connections open", async (cluster) => {
  await duringWrites(cluster, FROZEN_MS, async () => {
    cluster.server!.freeze();
    await sleep(FROZEN_MS - 2_000);
    cluster.server!.thaw();
  });
});

test("a node that starts during a broker outage captures immediately and publishes later", async (cluster) => {
  const { a, b, server, nodes, converged } = cluster;
  await converged();
  await server!.stop();
  assert.equal(await a.stop(), 0);
  await a.app.script("INSERT INTO t VALUES ('while down', 1, NULL)");
  await a.start();
  await a.app.script("ALTER TABLE u ADD COLUMN extra; INSERT INTO t VALUES ('without broker', 2, NULL)");
  await b.app.script("ALTER TABLE u ADD COLUMN extra; INSERT INTO u(id, extra) VALUES (100, 'of b')");
  await server!.restart();
  await converged();
  assert.equal(await b.app.value("SELECT count(*) FROM t WHERE id IN ('while down', 'without broker')"), 2);
  for (const node of nodes) await node.assertRunning();
});

test("keeps pending changes when Marmot is killed during a broker outage", async (cluster) => {
  const { a, b, server, converged } = cluster;
  await server!.kill();
  await a.app.script("INSERT INTO t VALUES ('first', 1, NULL)");
  await waitUntil("the change is pending", async () => (await a.app.replicationState()).pending.t !== undefined, {
    nodes: [a],
  });
  await a.kill();
  await a.app.script("INSERT INTO t VALUES ('second', 2, NULL)");
  await a.start();
  await a.app.script("INSERT INTO t VALUES ('third', 3, NULL)");
  await server!.restart();
  await converged();
  assert.equal(await b.app.value("SELECT count(*) FROM t WHERE id IN ('first', 'second', 'third')"), 3);
});

test("a command retries when its connection to the broker times out", async ({ a, server }) => {
  // The command does not log its retries, so a proxy counts its connection attempts.
  await using link = await SlowLink.to(server!.port, LINK_BYTES_PER_SECOND);
  server!.freeze();
  const command = runProgram([...marmotCommand(), "nodes", "--db-path", a.path, "--nats-url", link.url]);
  let hasExited = false;
  command.finally(() => hasExited = true).catch(() => {/* Awaited below. */});
  await waitUntil("the command reconnects or exits", () => Promise.resolve(link.connectionCount > 1 || hasExited));
  server!.thaw();
  const { code, stdout, stderr } = await command;
  assert.equal(code, 0, stderr);
  assert.match(stdout, /a\.db .* running /);
  assert.ok(link.connectionCount > 1, "the command did not retry through the proxy");
});

isolatedClusterTests({ nodes: 1, prepare: PREPARE })(
  "a new node survives a broker failure during its first start",
  async (cluster) => {
    const { server, converged } = cluster;
    for (const [index, name] of ["x", "y", "z"].entries()) {
      const node = await cluster.addNode(name);
      await node.app.script(PREPARE);
      await node.start();
      // `start` returns once the internal tables exist, which can be shortly before the node has joined the cluster.
      if (index % 2 === 0) await server!.kill();
      else server!.freeze();
      await node.app.run("INSERT INTO t VALUES (?, 1, NULL)", name);
      await sleep(300);
      if (index % 2 === 0) await server!.restart();
      else server!.thaw();
      await converged();
    }
  },
);

isolatedClusterTests({ nodes: 1, prepare: PREPARE })(
  "a new node waits for a broker that hangs while the node reads its initial rows",
  async (cluster) => {
    // With its own prefixes, the node creates a new cluster and must compute the digests of its rows.
    const node = await cluster.addNode("x");
    await node.app.script(`${PREPARE}; WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200000)
      INSERT INTO t SELECT printf('%.100d', i), i, NULL FROM n`);
    const starting = node.start("--stream-prefix", "alone", "--subject-prefix", "alone", "--log-level", "debug");
    starting.catch(() => {/* Awaited below. */});
    await waitUntil("the node has reached the broker", () => Promise.resolve(node.log.includes("reached the broker")));
    cluster.server!.freeze();
    await node.marmot!.waitFor(/broker (connection lost|unreachable)/);
    cluster.server!.thaw();
    await starting;
  },
);

const embeddedTest = clusterTests({ prepare: PREPARE, broker: "embedded" });

embeddedTest("restarts a killed embedded broker without losing rows", async (cluster) => {
  await duringWrites(cluster, 6_000, async () => {
    const marmot = cluster.a.marmot!;
    const from = marmot.output.length;
    process.kill(await waitForBrokerPid(cluster), "SIGKILL");
    await marmot.waitFor("embedded broker restarted", { from });
    await marmot.waitFor("broker connection restored", { from });
    assert.deepEqual(marmot.output.slice(from).match(/(?<=(INFO|WARN) +)broker (unreachable|connection \w+)/g), [
      "broker unreachable",
      "broker connection restored",
    ]);
    process.kill(await waitForBrokerPid(cluster), "SIGKILL");
  });
});

embeddedTest("the embedded broker restarts with its node, after both a graceful stop and a kill", async (cluster) => {
  const { a } = cluster;
  await duringWrites(cluster, 7_000, async () => {
    assert.equal(await a.stop(), 0);
    await sleep(500);
    await a.start();
    await a.marmot!.waitFor(/ connected broker=/);
    await a.kill();
    await a.start();
  });
});

async function waitForBrokerPid({ a }: Cluster): Promise<number> {
  let pid = 0;
  await waitUntil("the broker's pid file identifies a running process", async () => {
    pid = Number(await readFile(join(a.folder, "nats", "nats-server.pid"), "utf8").catch(() => "0"));
    return pid > 0 && isAlive(pid);
  }, { nodes: [a] });
  return pid;
}

function isAlive(pid: number): boolean {
  try {
    process.kill(pid, 0);
    return true;
  } catch {
    return false;
  }
}
