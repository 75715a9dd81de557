/** A Bun program can use bun:sqlite beside an embedded node, because both share one copy of SQLite and its locks. */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { platform } from "node:process";
import { test } from "node:test";
import { bunProgram } from "../../scripts/test_runtimes.ts";
import { runProgram } from "../harness/runner/process.ts";
import { PROJECT } from "../harness/runner/runtime.ts";
import { skipTest } from "../harness/runner/skip.ts";
import { tempFolder } from "../harness/runner/tmp.ts";
import { freePort, natsServerProgram } from "../harness/servers/nats.ts";

const PROGRAM = `import { Database } from "bun:sqlite";
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { DatabaseSync } from "node:sqlite";
import { readStatus, startNode } from ${JSON.stringify(join(PROJECT, "mod.ts"))};

function open(path) {
  const db = new Database(path);
  db.run("PRAGMA busy_timeout = 60000");
  return db;
}

function tryInOtherProcess(path, sql) {
  const script = 'import { Database } from "bun:sqlite"; const db = new Database(process.env.DB);' +
    'try { for (const sql of process.env.SQL.split(";")) db.run(sql); console.log("ok") }' +
    "catch (error) { console.log(error.code) }";
  return execFileSync(process.execPath, ["-e", script], { env: { DB: path, SQL: sql }, encoding: "utf8" }).trim();
}
const WRITE = "BEGIN IMMEDIATE";
const TAKE_FILE = "PRAGMA locking_mode = EXCLUSIVE; BEGIN IMMEDIATE";

const [brokerAddr, natsServer] = process.argv.slice(2);
await using node = await startNode({ dbPath: "app.db", brokerAddr, natsServer });
let db = open("app.db");
db.run("CREATE TABLE notes(id TEXT PRIMARY KEY)");
await node.settled();
db.close(true);
assert.equal(tryInOtherProcess("app.db", TAKE_FILE), "SQLITE_BUSY", "closing bun:sqlite released Marmot's lock");

db = open("app.db");
db.run("BEGIN IMMEDIATE");
await readStatus("app.db");
assert.equal(tryInOtherProcess("app.db", WRITE), "SQLITE_BUSY", "Marmot released the lock of bun:sqlite");
db.run("INSERT INTO notes VALUES ('a'); COMMIT");

await using other = await startNode({ dbPath: "other.db", join: (await node.invite()).invitation, broker: "never" });
open("other.db").run("INSERT INTO notes VALUES ('b')");
await node.waitFor(await other.position());
assert.deepEqual(db.query("SELECT id FROM notes ORDER BY id").values(), [["a"], ["b"]]);

// Two copies of SQLite would not see each other's locks, which belong to the whole process.
for (const mode of ["WAL", "DELETE"]) {
  const path = mode + ".db";
  const [bun, builtIn] = [new Database(path), new DatabaseSync(path)];
  bun.run("PRAGMA journal_mode = " + mode + "; CREATE TABLE t(x)");
  for (const [holder, rival] of [[bun, builtIn], [builtIn, bun]]) {
    holder.exec(WRITE);
    assert.throws(() => rival.exec(WRITE), /database is locked/);
    holder.exec("ROLLBACK");
  }
  bun.close(true);
  builtIn.close();
  assert.equal(tryInOtherProcess(path, TAKE_FILE), "ok");
}
console.log("passed");
`;

test("bun:sqlite and an embedded node respect and keep each other's locks", async (context) => {
  if (platform !== "linux") return skipTest(context, "the manual permits bun:sqlite only on Linux");
  await using folder = await tempFolder();
  await writeFile(folder.file("program.js"), PROGRAM);
  const command = [await bunProgram(), "program.js", `127.0.0.1:${await freePort()}`, await natsServerProgram()];
  const { code, stdout, stderr } = await runProgram(command, { cwd: folder.path });
  assert.equal(code, 0, stderr);
  assert.equal(stdout, "passed\n");
});
