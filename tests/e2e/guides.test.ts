/** The guides under docs/ do what they say: their commands and settings are run as they stand there. */
import assert from "node:assert/strict";
import { copyFileSync, existsSync, mkdirSync, readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { haveAlembic, haveDjango, runInstalled } from "../harness/applications.ts";
import { blocksOf, readDocument, runLines, startLine } from "../harness/documents.ts";
import { freePort } from "../harness/nats.ts";
import { PROJECT } from "../harness/runtime.ts";
import { haveProgram } from "../harness/skip.ts";
import { tempFolder } from "../harness/tmp.ts";

/** Reads and then writes in one transaction, and lets another program try to write in between. */
const READ_AND_WRITE = `
import sqlite3
other = sqlite3.connect("my.db", timeout=0, isolation_level=None)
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

test("Start with your own database: its commands make two nodes of a database that is there", async (context) => {
  if (!await haveProgram(context, ["sqlite3", "--version"])) return;
  await using folder = await tempFolder();
  const [here, there] = ["here", "there"].map((name) => folder.file(name)) as [string, string];
  for (const machine of [here, there]) mkdirSync(machine);
  const db = new DatabaseSync(join(here, "app.db"));
  db.exec(
    "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body); INSERT INTO notes VALUES (1, 'a')",
  );
  db.close();
  const [backup, [first], looks, [invite], [join_], nodes] = blocksOf(readDocument("docs/START.md")) as [
    string[],
    [string],
    string[],
    [string],
    [string],
    string[],
  ];
  await runLines(backup, here);
  await using _first = await startLine(first, here);
  const shown = await runLines(looks, here);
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
});

for (
  const [name, have, rest] of [["Django", haveDjango, IN_DJANGO], ["SQLAlchemy", haveAlembic, IN_SQLALCHEMY]] as const
) {
  test(`with the settings for ${name}, a transaction that reads and then writes is not refused`, async (context) => {
    const python = await have(context);
    if (python === undefined) return;
    await using folder = await tempFolder();
    const settings = blocksOf(readDocument("docs/FRAMEWORKS.md"), "python").map((lines) => lines.join("\n"))
      .find((block) => block.includes(name === "Django" ? "DATABASES" : "create_engine"));
    const input = `${READ_AND_WRITE}\n${settings}\n${rest}`;
    assert.equal(await runInstalled(python, ["-"], { cwd: folder.path, input }), "20000\n");
  });
}

test("the messages that Troubleshooting explains are those of the program", () => {
  const sources = readdirSync(join(PROJECT, "src"), { recursive: true, encoding: "utf8" })
    .filter((name) => name.endsWith(".ts")).map((name) => readFileSync(join(PROJECT, "src", name), "utf8")).join("\n");
  const [, ...chapters] = readDocument("docs/TROUBLESHOOTING.md").split(/^## /m);
  const ours = chapters.filter((chapter) => /^A table|^The node/.test(chapter)).join("\n");
  const messages = [...ours.matchAll(/^\| `([^`]+)`/gm)].map(([, message]) => message!);
  assert.ok(messages.length > 10);
  assert.deepEqual(messages.filter((message) => !sources.includes(message)), []);
});
