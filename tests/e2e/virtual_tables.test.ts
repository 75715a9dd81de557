/** Tests mirrored virtual tables with a real broker: resyncs, clones, backups, conflicts and rewinds. */
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import process from "node:process";
import { FilesystemStore } from "../../src/snapshot/filesystem_store.ts";
import { listConflicts, restoreConflict } from "../../src/node/admin/conflicts.ts";
import { openDatabase } from "../../src/sqlite/driver/connection.ts";
import { readSettings } from "../../src/sqlite/metadata/restored_settings.ts";
import { waitForBackup } from "../harness/processes/backup_cluster.ts";
import { type Cluster, clusterTests, type TestNode, waitForLog, waitUntil } from "../harness/processes/cluster.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";

const TITLES = "SELECT group_concat(rowid || ' ' || title, ', ') FROM search";

// The cluster starts without mirrors, until `enable` overrides the variable with a flag.
process.env.MARMOT_VIRTUAL_TABLES = "false";

const test = clusterTests({
  prepare: `PRAGMA journal_mode = WAL;
    CREATE VIRTUAL TABLE search USING fts5(title); INSERT INTO search VALUES ('one'), ('two')`,
});

function waitForTitles(nodes: readonly TestNode[], expected: string): Promise<void> {
  const check = async () => (await Promise.all(nodes.map(({ app }) => app.value(TITLES)))).every((t) => t === expected);
  return waitUntil(`the titles are ${expected}`, check, { nodes });
}

async function marmot(...args: string[]): Promise<string> {
  const { code, stdout, stderr } = await runProgram([...marmotCommand(), ...args]);
  assert.equal(code, 0, stdout + stderr);
  return stdout;
}

/** Restarts node a with the option and a store, unless an earlier test has. */
async function enable({ a, nodes, folder }: Cluster): Promise<void> {
  if (mkdirSync(folder.file("store"), { recursive: true }) === undefined) return;
  await a.stop();
  await a.start("--virtual-tables", "--store", folder.file("store"));
  for (const node of nodes) if (node.marmot !== undefined) await waitForLog(node, /table=search .*code=table_added/);
}

async function reset(cluster: Cluster): Promise<void> {
  await enable(cluster);
  await cluster.a.app.script("DELETE FROM search; INSERT INTO search(rowid, title) VALUES (1, 'one'), (2, 'two')");
  // The titles may have been the same before, so they do not show that these writes and the initial rows have arrived.
  await marmot("wait", cluster.a.path);
  await cluster.settled();
  await waitForTitles(cluster.nodes, "1 one, 2 two");
}

soakOnly(test)(
  "a resync gives a node the mirrors that it missed, and a later one keeps its offline writes",
  async (cluster) => {
    const { a, b } = cluster;
    const resyncAfter = async (sql: string) => {
      await a.app.script(sql);
      await marmot("wait", a.path);
      await cluster.purgeStream();
      await b.start();
    };
    await cluster.settled();
    await b.stop();
    await enable(cluster);
    await resyncAfter("UPDATE search SET title = 'edited' WHERE rowid = 1");
    await waitForTitles([a, b], "1 edited, 2 two");
    await b.stop();
    await b.app.script("INSERT INTO search(rowid, title) VALUES (3, 'offline')");
    const clone = await runProgram([
      ...marmotCommand(),
      "clone",
      "--db-path",
      b.path,
      "--to",
      cluster.folder.file("c.db"),
    ]);
    assert.match(clone.stderr, /changes to search have not been published/);
    assert.match((await runProgram([...marmotCommand(), "wait", b.path])).stderr, /search are not published yet/);
    await resyncAfter("DELETE FROM search WHERE rowid = 2");
    await waitForTitles([a, b], "1 edited, 3 offline");
  },
);

test("restores the rows of a point in time, to a file and to the running cluster", async (cluster) => {
  const { a, b, folder } = cluster;
  const store = ["--store", folder.file("store")];
  await reset(cluster);
  await marmot("snapshot", a.path, ...store);
  await b.app.script("INSERT INTO search(rowid, title) VALUES (3, 'archived'); DELETE FROM search WHERE rowid = 1");
  await waitForTitles([a], "2 two, 3 archived");
  await waitForBackup(cluster, new FilesystemStore(folder.file("store")));
  const restore = ["restore", a.path, ...store, "--at", new Date().toISOString()];
  await b.app.script("UPDATE search SET title = 'spam'");
  await waitForTitles([a], "2 spam, 3 spam");
  assert.doesNotMatch(await marmot(...restore, "--to", folder.file("past.db")), /Not replicated/);
  using past = openDatabase(folder.file("past.db"));
  assert.equal(past.prepare(`${TITLES}('one OR two OR archived')`).get()![0], "2 two, 3 archived");
  assert.equal(past.prepare("SELECT 1 FROM sqlite_schema WHERE name GLOB '*mirror*'").get(), undefined);
  assert.equal(readSettings(past).virtualTables, true);
  assert.match(await marmot(...restore, "--cluster", "--table", "search"), /Rows changed per table: search 2\./);
  await waitForTitles([a, b], "2 two, 3 archived");
  await marmot("verify", a.path, "--table", "search");
});

test(
  "a rewind undoes the writes of a killed lease holder, and the conflict log restores them",
  async (cluster) => {
    const { a, b } = cluster;
    await reset(cluster);
    await using job = await startProgram([
      ...marmotCommand(),
      "lock",
      b.path,
      "--",
      "sh",
      "-c",
      "echo held; exec sleep 600",
    ]);
    await job.waitFor("held");
    await b.kill();
    await b.app.script(
      "UPDATE search SET title = 'stale' WHERE rowid = 1; INSERT INTO search(rowid, title) VALUES (3, 'unconfirmed')",
    );
    await marmot("lock", a.path, "--", "true");
    await b.start();
    await waitForTitles([a, b], "1 one, 2 two");
    const find = async () =>
      (await listConflicts(a.path, { table: "search" })).find(({ loser }) => loser.row?.title === "unconfirmed");
    await waitUntil("the conflict has arrived", async () => await find() !== undefined);
    await restoreConflict(a.path, (await find())!.id);
    await waitForTitles([a, b], "1 one, 2 two, 3 unconfirmed");
  },
);
