/** Runs the tutorial and the framework settings as written, and checks the messages in the troubleshooting guide. */
import assert from "node:assert/strict";
import { copyFileSync, existsSync, mkdirSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { haveAlembic, haveDjango, runInstalled } from "../harness/applications.ts";
import { waitUntil } from "../harness/cluster.ts";
import { blocksOf, readDocument, runLines, startLine } from "../harness/documents.ts";
import { freePort } from "../harness/nats.ts";
import { PROJECT } from "../harness/runtime.ts";
import { haveProgram } from "../harness/skip.ts";
import { tempFolder } from "../harness/tmp.ts";

const SNAPSHOT_TIMEOUT_MS = 100_000;

/** Defines a second connection that tries to write between a transaction's read and its write. */
const READ_AND_WRITE = `
import sqlite3
other = sqlite3.connect("app.db", timeout=0, isolation_level=None)
other.execute("CREATE TABLE t(v)")
def write_between():
    try:
        other.execute("INSERT INTO t VALUES ('other')")
    except sqlite3.OperationalError as error:
        assert "locked" in str(error)
`;
const IN_DJANGO = `
from django.conf import settings
settings.configure(DATABASES=DATABASES)
from django.db import connection, transaction
with transaction.atomic(), connection.cursor() as cursor:
    cursor.execute("SELECT count(*) FROM t").fetchall()
    write_between()
    cursor.execute("INSERT INTO t VALUES ('own')")
    print(cursor.execute("PRAGMA busy_timeout").fetchone()[0])
`;
const IN_SQLALCHEMY = `
from sqlalchemy import text
with engine.begin() as connection:
    connection.execute(text("SELECT count(*) FROM t")).all()
    write_between()
    connection.execute(text("INSERT INTO t VALUES ('own')"))
    print(connection.execute(text("PRAGMA busy_timeout")).scalar())
`;

test("the tutorial replicates an existing database to a second node, backs it up and restores it", async (context) => {
  if (!await haveProgram(context, ["sqlite3", "--version"])) return;
  await using folder = await tempFolder();
  const [here, there] = ["here", "there"].map((name) => folder.file(name)) as [string, string];
  for (const machine of [here, there]) mkdirSync(machine);
  const db = new DatabaseSync(join(here, "app.db"));
  db.exec(
    "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body); INSERT INTO notes VALUES (1, 'a')",
  );
  db.close();
  const store = folder.file("store");
  const blocks = blocksOf(readDocument("docs/tutorial.md").replaceAll("/mnt/backup/app", store));
  const [backup, [first], checks, [invite], [join_], nodes, [makeStore, restart], verify, restore] = blocks as [
    string[],
    [string],
    string[],
    [string],
    [string],
    string[],
    [string, string],
    string[],
    string[],
  ];
  await runLines(backup, here);
  await using firstNode = await startLine(first, here);
  const shown = await runLines(checks, here);
  assert.match(shown, /notes/);
  await runLines([invite.replace(" >", ` --address 127.0.0.1:${await freePort()} >`)], here);
  copyFileSync(join(here, "invitation"), join(there, "invitation"));
  await using _second = await startLine(join_, there);
  const listed = await runLines(nodes, here);
  assert.match(listed, /here/);
  const copy = new DatabaseSync(join(there, "app.db"), { readOnly: true });
  assert.match(String(copy.prepare("SELECT sql FROM sqlite_schema WHERE name = 'notes'").get()!.sql), /AUTOINCREMENT/);
  assert.equal(copy.prepare("SELECT body FROM notes").get()!.body, "a");
  copy.close();
  assert.ok(existsSync(join(here, "before-marmot.db")));

  await firstNode.stop();
  await runLines([makeStore], here);
  await using _restarted = await startLine(restart, here);
  const snapshots = join(store, "snapshots");
  const hasSnapshot = () => existsSync(snapshots) && readdirSync(snapshots).some((name) => name.endsWith(".json"));
  await waitUntil("the store has a snapshot", () => Promise.resolve(hasSnapshot()), { timeoutMs: SNAPSHOT_TIMEOUT_MS });
  await runLines(verify, here);
  assert.match(await runLines(restore, here), /^1\|a$/m);
});

for (
  const [name, have, rest] of [["Django", haveDjango, IN_DJANGO], ["SQLAlchemy", haveAlembic, IN_SQLALCHEMY]] as const
) {
  test(`the documented ${name} settings let a transaction read and then write despite another writer`, async (context) => {
    const python = await have(context);
    if (python === undefined) return;
    await using folder = await tempFolder();
    const settings = blocksOf(readDocument("docs/guides/frameworks.md"), "python").map((lines) => lines.join("\n"))
      .find((block) => block.includes(name === "Django" ? "DATABASES" : "create_engine"));
    const input = `${READ_AND_WRITE}\n${settings}\n${rest}`;
    assert.equal(await runInstalled(python, ["-"], { cwd: folder.path, input }), "20000\n");
  });
}

test("messages quoted in the troubleshooting guide exist in the source", () => {
  const sources = readdirSync(join(PROJECT, "src"), { recursive: true, encoding: "utf8" })
    .filter((name) => name.endsWith(".ts")).map((name) => readFileSync(join(PROJECT, "src", name), "utf8")).join("\n");
  const [, ...chapters] = readDocument("docs/guides/troubleshooting.md").split(/^## /m);
  const ours = chapters.filter((chapter) => /^Table problems|^Node problems/.test(chapter)).join("\n");
  const messages = [...ours.matchAll(/^\| `([^`]+)`/gm)].map(([, message]) => message!);
  assert.ok(messages.length > 10);
  assert.deepEqual(messages.filter((message) => !sources.includes(message)), []);
});
