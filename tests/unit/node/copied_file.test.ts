/** Tests the start of an invited node on a copy of another node's database. */
import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { basename, join } from "node:path";
import { backup } from "node:sqlite";
import { test } from "node:test";
import { readNodeReports, removeFromDirectory } from "../../../src/cluster/node_directory.ts";
import type { StartupOptions } from "../../../src/node/node.ts";
import { hasPendingWork } from "../../../src/sqlite/install/node_identity.ts";
import { withDatabase } from "../../../src/state/data_directory.ts";
import { waitUntil } from "../../harness/processes/cluster.ts";
import { type MemoryCluster, memoryCluster, type MemoryMember } from "../../harness/in_process/memory_cluster.ts";

const SCHEMA = "CREATE TABLE note(id INTEGER PRIMARY KEY, body)";
const READ = "SELECT group_concat(body) FROM (SELECT body FROM note ORDER BY body)";
const INVITED: Partial<StartupOptions> = { isInvited: true };

const write = ({ app }: MemoryMember, body: string) => app.prepare("INSERT INTO note(body) VALUES (?)").run(body);
const expectNotes = (members: MemoryMember[], notes: string) =>
  waitUntil(`all have ${notes}`, () => Promise.resolve(members.every(({ value }) => value(READ) === notes)));

async function stopAfterOneRow(cluster: MemoryCluster) {
  const original = cluster.add(SCHEMA);
  const { id } = await original.start();
  await waitUntil("the node is listed", async () => (await readNodeReports(cluster.registry)).length > 0);
  write(original, "first");
  await waitUntil("nothing is pending", () => Promise.resolve(!withDatabase(original.path, {}, hasPendingWork)));
  await original.stop();
  return { original, id };
}

async function addCopy(cluster: MemoryCluster, { app }: MemoryMember): Promise<MemoryMember> {
  const copy = cluster.add("");
  await backup(app, copy.path);
  return copy;
}

test("a copy of a stopped node gets its own identity and IDs", async () => {
  await using cluster = await memoryCluster();
  const { original, id } = await stopAfterOneRow(cluster);
  const copy = await addCopy(cluster, original);
  assert.notEqual((await copy.start(INVITED)).id, id);
  write(copy, "copy");
  write(original, "original");
  assert.equal((await original.start()).id, id);
  await expectNotes([original, copy], "copy,first,original");
});

test("an old copy keeps the rows that catching up deletes", async () => {
  await using cluster = await memoryCluster();
  const { original } = await stopAfterOneRow(cluster);
  const copy = await addCopy(cluster, original);
  original.app.exec("DELETE FROM note");
  write(original, "second");
  await (await original.start()).settled();
  await copy.start(INVITED);
  await expectNotes([copy], "second");
  const folder = readdirSync(`${copy.path}-marmot`).find((name) => name.startsWith("replaced-"))!;
  const kept = join(`${copy.path}-marmot`, folder, basename(copy.path));
  assert.deepEqual(withDatabase(kept, {}, (db) => db.prepare(READ).get()), ["first"]);
});

test("a moved file publishes its pending changes once its former place is forgotten", async () => {
  await using cluster = await memoryCluster();
  const { original, id } = await stopAfterOneRow(cluster);
  const other = cluster.add(SCHEMA);
  await other.start();
  write(original, "pending");
  const moved = await addCopy(cluster, original);
  // A service manager repeats the start.
  for (let attempt = 0; attempt < 2; attempt++) {
    await assert.rejects(moved.start(INVITED), new RegExp(`unpublished changes.*marmot forget DATABASE ${id}`));
  }
  await removeFromDirectory(cluster.registry, [id]);
  await moved.start(INVITED);
  await expectNotes([moved, other], "first,pending");
});

test("a copy from another cluster is refused unchanged", async () => {
  await using first = await memoryCluster();
  await using second = await memoryCluster();
  const { original, id } = await stopAfterOneRow(first);
  await second.add(SCHEMA).start();
  const copy = await addCopy(second, original);
  await assert.rejects(copy.start(INVITED), /belongs to a different cluster/);
  assert.equal(copy.value("SELECT value FROM __marmot__node WHERE name = 'id'"), id);
});
