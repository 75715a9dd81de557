/**
 * Creates a three-node cluster with a backup store on a release, and upgrades one node at a time to the current source
 * while all nodes accept writes. It checks that every node has exactly the committed rows, that the release's snapshot
 * and the continued archive restore, and that the proxy can then be enabled.
 *
 *     deno task test:upgrade RELEASE
 *
 * RELEASE is a checkout or an executable. Set MARMOT_PROGRAM to upgrade to an executable instead of the source.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdirSync } from "node:fs";
import { createServer, type Server } from "node:http";
import type { AddressInfo } from "node:net";
import { basename } from "node:path";
import process from "node:process";
import {
  checkoutCommand,
  queryDatabase,
  untilBrokersCurrent,
  VersionedNode,
} from "../tests/harness/compatibility/node.ts";
import { freePort } from "../tests/harness/nats.ts";
import { runProgram } from "../tests/harness/process.ts";
import { marmotCommand } from "../tests/harness/runtime.ts";
import { type TempFolder, tempFolder } from "../tests/harness/tmp.ts";

const WRITE_INTERVAL_MS = 100;
/** Generated keys make the check cover ID partitions too: if two nodes assign the same ID, a row is lost. */
const SCHEMA = `PRAGMA journal_mode = WAL; CREATE TABLE note(id INTEGER PRIMARY KEY AUTOINCREMENT, body TEXT);
  CREATE TABLE issue(id TEXT PRIMARY KEY, number INTEGER UNIQUE)`;
const ALL_NOTES = "SELECT * FROM note ORDER BY id";
const REQUESTS_PER_NODE = 30;

class Workload {
  readonly committed: string[] = [];

  constructor(private readonly nodes: readonly VersionedNode[]) {}

  writeToEachNode(): void {
    for (const node of this.nodes) {
      const body = `${basename(node.path)} ${this.committed.length}`;
      node.exec(`INSERT INTO note(body) VALUES ('${body}')`);
      this.committed.push(body);
    }
  }

  /** Waits until every node has the rows that were committed before the call. */
  async untilReplicated(): Promise<void> {
    const expected = new Set(this.committed);
    for (const node of this.nodes) {
      await node.until(`all ${expected.size} committed rows exist`, () => expected.isSubsetOf(new Set(bodies(node))));
    }
  }
}

function bodies(node: VersionedNode): string[] {
  return node.query("SELECT body FROM note").map(({ body }) => String(body));
}

async function upgradeUnderWrites(nodes: readonly VersionedNode[], workload: Workload): Promise<void> {
  const timer = setInterval(() => workload.writeToEachNode(), WRITE_INTERVAL_MS);
  try {
    for (const node of nodes) {
      // The new version must also resume from what a crashed release has left.
      await (node === nodes[1] ? node.kill() : node.stop());
      node.command = marmotCommand();
      await node.start();
      await untilBrokersCurrent(nodes);
      await workload.untilReplicated();
      // Verification exchanges its own messages, which must also work between versions.
      await node.run(["verify"]);
      console.log(`Upgraded ${basename(node.path)}; ${workload.committed.length} rows committed so far.`);
    }
  } finally {
    clearInterval(timer);
  }
}

/** Restores the release's snapshot, alone and with the archive that both versions have written since. */
async function checkBackups(node: VersionedNode, store: string, snapshot: string, folder: TempFolder): Promise<void> {
  const restore = async (name: string, ...flags: string[]) => {
    const path = folder.file(name);
    const { code, stderr } = await runProgram([
      ...marmotCommand(),
      "restore",
      "--store",
      store,
      "--to",
      path,
      ...flags,
    ]);
    assert.equal(code, 0, stderr);
    return queryDatabase(path, ALL_NOTES);
  };
  const rows = node.query(ALL_NOTES);
  let attempts = 0;
  const isArchived = async () => (await restore(`attempt-${attempts++}.db`)).length === rows.length;
  await node.until("the archive has every row", isArchived);
  assert.deepEqual(await restore("latest.db"), rows);
  const early = await restore("snapshot.db", "--snapshot", snapshot);
  const ids = new Set(early.map(({ id }) => id));
  assert.ok(early.length > 0 && early.length < rows.length);
  assert.deepEqual(early, rows.filter(({ id }) => ids.has(id)));
  await node.run(["verify", "--restore"]);
  console.log(`The release's snapshot has ${early.length} rows, and the latest backup has all ${rows.length}.`);
}

/** Serves an application that numbers its issues, which loses rows on several nodes without the write lease. */
async function serveIssues(node: VersionedNode): Promise<Server> {
  const server = createServer((request, response) => {
    if (request.method === "POST") {
      node.exec("INSERT INTO issue SELECT hex(randomblob(8)), ifnull(max(number), 0) + 1 FROM issue");
    }
    response.end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return server;
}

/** Restarts each node with the proxy, and writes through all of them at once. */
async function checkProxy(nodes: readonly VersionedNode[]): Promise<void> {
  await using stack = new AsyncDisposableStack();
  const urls: string[] = [];
  for (const node of nodes) {
    const server = stack.adopt(await serveIssues(node), (server) => server.close().closeAllConnections());
    const address = `127.0.0.1:${await freePort()}`;
    await node.stop();
    await node.start(
      "--proxy",
      address,
      "--proxy-target",
      `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    );
    await untilBrokersCurrent(nodes);
    urls.push(`http://${address}/`);
  }
  await Promise.all(urls.map(async (url) => {
    for (let request = 0; request < REQUESTS_PER_NODE; request++) {
      const response = await fetch(url, { method: "POST" });
      assert.equal(response.status, 200, await response.text());
    }
  }));
  const total = nodes.length * REQUESTS_PER_NODE;
  for (const node of nodes) await node.untilRow(`SELECT 1 WHERE (SELECT count(*) FROM issue) = ${total}`);
  console.log(`All ${total} issues that were created through the proxy are on every node.`);
}

async function main([checkout, ...extra]: readonly string[]): Promise<number> {
  if (checkout === undefined || extra.length > 0) {
    console.error("Usage: deno task test:upgrade RELEASE");
    return 2;
  }
  const release = checkoutCommand(checkout);
  await using folder = await tempFolder();
  const store = folder.file("store");
  mkdirSync(store);
  await using a = await VersionedNode.createSeed(release, folder.file("a.db"), "--store", store);
  await using b = await VersionedNode.create(release, folder.file("b.db"), "--store", store);
  await using c = await VersionedNode.create(release, folder.file("c.db"), "--store", store);
  const nodes = [a, b, c];
  a.exec(SCHEMA);
  await a.start();
  for (const node of [b, c]) await node.start("--join", await a.invite());
  for (const node of nodes) await node.untilRow("SELECT 1 FROM __marmot__node WHERE name = 'lane'");

  const workload = new Workload(nodes);
  workload.writeToEachNode();
  await workload.untilReplicated();
  await untilBrokersCurrent(nodes);
  await a.run(["snapshot"]);
  const { snapshots } = await a.json<{ snapshots: { id: string }[] }>(["snapshots"]);
  await upgradeUnderWrites(nodes, workload);
  await workload.untilReplicated();
  assert.deepEqual(bodies(a).sort(), workload.committed.toSorted());
  for (const node of [b, c]) assert.deepEqual(node.query(ALL_NOTES), a.query(ALL_NOTES));
  console.log(`All ${workload.committed.length} committed rows are on every node.`);
  await checkBackups(a, store, snapshots.map(({ id }) => id).sort().at(-1)!, folder);
  await checkProxy(nodes);
  return 0;
}

process.exit(await main(process.argv.slice(2)));
