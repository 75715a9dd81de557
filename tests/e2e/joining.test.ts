import assert from "node:assert/strict";
import { jetstreamManager } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { connectNats } from "../../src/nats/connection.ts";
import { removeDatabase } from "../../src/state/data_directory.ts";
import { App } from "../harness/app.ts";
import { type Cluster, isolatedClusterTests, type TestNode } from "../harness/cluster.ts";
import { createRecordingLog } from "../harness/recording_log.ts";
import { startNatsServer } from "../harness/nats.ts";
import { runProgram, startProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const REFUSED = 6;
const TABLE = "PRAGMA journal_mode = WAL; CREATE TABLE member(id TEXT PRIMARY KEY, name)";
const ROWS = "INSERT INTO member VALUES ('a', 'Ann'), ('b', 'Ben')";

const test = isolatedClusterTests({ nodes: 1, prepare: `${TABLE}; ${ROWS}` });
const emptyTest = isolatedClusterTests({ nodes: 1, prepare: TABLE });

/** A Marmot that must not run: its exit code is 6, and nothing was written to the database. */
async function refused({ a, folder }: Cluster, name: string, sql: string, ...args: string[]): Promise<string> {
  const path = folder.file(`${name}.db`);
  await using app = await App.start(path);
  await app.script(sql);
  const result = await runProgram([...marmotCommand(), "--db-path", path, ...a.args, ...args]);
  assert.equal(result.code, REFUSED, result.stderr);
  assert.deepEqual(await app.run("SELECT name FROM sqlite_schema WHERE name LIKE '%marmot%'"), []);
  return result.stderr;
}

async function joined(cluster: Cluster, name: string, sql: string): Promise<TestNode> {
  const node = await cluster.addNode(name);
  await node.app.script(sql);
  await node.start();
  return node;
}

const idOf = ({ app }: TestNode) => app.value("SELECT value FROM __marmot__node WHERE name = 'cluster'");

test("a database with other rows than the cluster began with is refused, and told what differs", async (cluster) => {
  const fewer = await refused(cluster, "empty", TABLE);
  assert.match(fewer, /member has 0 rows here, and had 2 there.*marmot clone.*--stream-prefix.*--backfill/);
  const other = await refused(cluster, "other", `${TABLE}; INSERT INTO member VALUES ('a', 'Zoe'), ('b', 'Zac')`);
  assert.match(other, /the 2 rows of member are not the same/);
  await refused(cluster, "published", `${TABLE}; INSERT INTO member VALUES ('z', 'Zoe')`, "--backfill");
  // two rows that exchanged a value
  await refused(cluster, "exchanged", `${TABLE}; INSERT INTO member VALUES ('a', 'Ben'), ('b', 'Ann')`);
});

test("a database with the rows that the cluster began with joins later, and gets all changes", async (cluster) => {
  const { a, converged } = cluster;
  await a.app.script("DELETE FROM member WHERE id = 'a'; INSERT INTO member VALUES ('c', 'Cid')");
  await converged();
  // in another order
  const b = await joined(cluster, "b", `${TABLE}; INSERT INTO member VALUES ('b', 'Ben'), ('a', 'Ann')`);
  await converged();
  assert.equal(await b.app.value("SELECT group_concat(id) FROM member ORDER BY id"), "b,c");
  assert.equal(await idOf(b), await idOf(a));
});

emptyTest("an empty database joins a cluster that began empty; one with rows does not", async (cluster) => {
  await cluster.a.app.script(ROWS);
  await cluster.converged();
  const b = await joined(cluster, "b", "PRAGMA journal_mode = WAL");
  await b.app.script(TABLE);
  await cluster.converged();
  assert.equal(await b.app.value("SELECT count(*) FROM member"), 2);
  const message = await refused(cluster, "other", `${TABLE}; INSERT INTO member VALUES ('z', 'Zoe')`, "--backfill");
  assert.match(message, /or start with an empty database, which gets all rows/);
});

emptyTest("an empty database is refused once the streams have dropped changes", async (cluster) => {
  await cluster.a.app.script(ROWS);
  await cluster.converged();
  const link = await connectNats({ urls: [cluster.server!.url] }, createRecordingLog());
  try {
    await (await jetstreamManager(link.connection)).streams.purge("marmot-changes-1");
  } finally {
    await link.close();
  }
  assert.match(await refused(cluster, "empty", TABLE), /no longer contain all changes/);
});

test("a node's database is refused by the broker of another cluster", async ({ a, folder, converged }) => {
  await using server = await startNatsServer();
  const path = folder.file("other.db");
  await using app = await App.start(path);
  await app.script(`${TABLE}; ${ROWS}`);
  const run = [...marmotCommand(), "--nats-url", server.url, "--db-path"];
  await using other = await startProgram([...run, path]);
  await other.waitFor("connected");
  await a.stop();
  const result = await runProgram([...run, a.path]);
  assert.equal(result.code, REFUSED, result.stderr);
  assert.match(result.stderr, /belongs to another one.* remove the file, and start again/);
  await a.start();
  await converged();
  // its cluster is gone for good, and it does what it was told
  await a.stop();
  removeDatabase(a.path);
  await using moved = await startProgram([...run, a.path]);
  await moved.waitFor("connected");
  await using its = await App.start(a.path);
  const cluster = "SELECT value FROM __marmot__node WHERE name = 'cluster'";
  assert.equal(await its.value(cluster), await app.value(cluster));
});

test("databases and a broker from before there were ids get one when they start again", async (cluster) => {
  const { a, server, nodes, converged } = cluster;
  await joined(cluster, "b", `${TABLE}; ${ROWS}`);
  await converged();
  for (const node of nodes) {
    await node.stop();
    await node.app.script("DELETE FROM __marmot__node WHERE name = 'cluster'");
  }
  const link = await connectNats({ urls: [server!.url] }, createRecordingLog());
  try {
    await (await new Kvm(link.connection).open("marmot-changes-registry")).purge("cluster");
  } finally {
    await link.close();
  }
  assert.match(await refused(cluster, "c", `${TABLE}; ${ROWS}`), /older than its id/);
  for (const node of nodes) await node.start();
  await a.app.script("INSERT INTO member VALUES ('c', 'Cid')");
  await converged();
  assert.match(String(await idOf(a)), /^[0-9a-f]{32}$/);
  assert.equal(await idOf(nodes[1]!), await idOf(a));
  assert.match(await refused(cluster, "d", `${TABLE}; ${ROWS}`), /is not known/);
});
