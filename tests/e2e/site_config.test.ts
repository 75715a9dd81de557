/** Tests a site that only its configuration file describes. */
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { loadConfig } from "../../src/config/load.ts";
import { blocksOf, readDocument } from "../harness/project/documents.ts";
import { startNatsServer } from "../harness/servers/nats.ts";
import { runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

function load(text: string) {
  return loadConfig({ flags: {}, variables: {}, directory: "/", file: { path: "site.toml", text } }).config;
}

test("serve takes its databases, its command and exclusive mode from the file", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  for (const name of ["app.db", "queue.db"]) {
    const db = new DatabaseSync(folder.file(name));
    db.exec("CREATE TABLE t(id TEXT PRIMARY KEY)");
    db.close();
  }
  const settings = `db_path = "app.db"\ndatabases = ["queue.db"]\nexclusive = true\nnats_url = "${server.url}"\n`;
  writeFileSync(folder.file("site.toml"), `${settings}command = ["printf", "[%s]", " a, $b", ""]\n`);
  const { code, stdout, stderr } = await runProgram([
    ...marmotCommand(),
    "serve",
    "--config",
    folder.file("site.toml"),
  ]);
  assert.deepEqual([code, stdout], [0, "[ a, $b][]"], stderr);
  assert.match(stderr, /capturing database=queue.db/);
  assert.match(stderr, /starting the application on this node/);
});

test("doctor expects a site, but not a sidecar, to replicate a search index", async () => {
  await using folder = await tempFolder();
  const db = new DatabaseSync(folder.file("app.db"));
  db.exec("CREATE TABLE t(id TEXT PRIMARY KEY); CREATE VIRTUAL TABLE search USING fts5(body)");
  db.close();
  const examine = async (settings: string) => {
    writeFileSync(folder.file("site.toml"), `db_path = "app.db"\n${settings}`);
    const { code, stdout, stderr } = await runProgram([
      ...marmotCommand(),
      "doctor",
      "--config",
      folder.file("site.toml"),
    ]);
    assert.equal(code, 0, stderr);
    return stdout;
  };
  const site = 'proxy = "127.0.0.1:8080"\nproxy_target = "http://127.0.0.1:3000"\n';
  assert.doesNotMatch(await examine(site), /- search\b|journal/);
  assert.match(await examine(`${site}virtual_tables = false`), /- search\b/);
  assert.match(await examine(""), /- search\b/);
});

test("a command line in one string is rejected", () => {
  assert.throws(() => load('command = "node server.js"'), /line 1.*a program and its arguments/);
});

test("the settings of each application in the guide load and need no shell", () => {
  const blocks = blocksOf(readDocument("docs/site/recipes.md"), "toml");
  assert.ok(blocks.length > 0);
  for (const block of blocks) assert.match(load(block.join("\n")).command.join(" "), /^[\w./]+ [^{}$*~|&;]+$/);
});
