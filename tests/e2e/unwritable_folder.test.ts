/** Tests that replication continues when status files in the data directory cannot be written. */
import assert from "node:assert/strict";
import { mkdir, readFile, rm, writeFile } from "node:fs/promises";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { startNatsServer } from "../harness/servers/nats.ts";
import { startProgram, withTimeout } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const TIMEOUT_MS = 20_000;
const POLL_INTERVAL_MS = 50;
/** A directory with one of these names makes every write of that file fail. */
const BLOCKED_FILES = ["status.json", "join.json"];

async function until(description: string, check: () => Promise<boolean>): Promise<void> {
  const poll = async () => {
    while (!await check()) await sleep(POLL_INTERVAL_MS);
  };
  await withTimeout(TIMEOUT_MS, poll(), () => `Timed out waiting until ${description}`);
}

test("keeps replicating while its status files are unwritable and updates the status afterwards", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  const path = folder.file("my.db");
  const getDataPath = (name: string) => folder.file("my.db-marmot", name);
  await mkdir(getDataPath("join.json"), { recursive: true });
  const db = new DatabaseSync(path, { timeout: TIMEOUT_MS });
  db.exec("PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v)");

  await using marmot = await startProgram([...marmotCommand(), "--db-path", path, "--nats-url", server.url]);
  await marmot.waitFor("connected");
  // The node reads status.json at startup, and may rewrite it between these two calls.
  await until("a directory replaces status.json", async () => {
    await rm(getDataPath("status.json"), { force: true });
    return await mkdir(getDataPath("status.json")).then(() => true, () => false);
  });
  db.exec("INSERT INTO t VALUES (1, 'x')");
  const pending = db.prepare("SELECT count(*) AS entries FROM __marmot__t_change_log WHERE op > 0");
  await until("the row is published", () => Promise.resolve(pending.get()?.entries === 0));
  await writeFile(getDataPath("status.request"), "\0");
  await marmot.waitFor("cannot write the status file; will retry");
  assert.match(marmot.output, /cannot save the join information for `marmot join-command \S+\.db`/);
  assert.doesNotMatch(marmot.output, /replication step failed/);

  for (const name of BLOCKED_FILES) await rm(getDataPath(name), { recursive: true });
  const status = () => readFile(getDataPath("status.json"), "utf8").catch(() => "");
  await until("the status is written", async () => (await status()).includes('"publisher":"ready"'));
  db.close();
});
