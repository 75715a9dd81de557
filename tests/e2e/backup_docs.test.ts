/** Runs the commands of the backup and recovery pages against a real node and store. */
import assert from "node:assert/strict";
import { readdirSync, statSync } from "node:fs";
import { test } from "node:test";
import { formatBytes } from "../../src/core/format.ts";
import { blocksOf, readSection } from "../harness/project/documents.ts";
import { natsServerFlags } from "../harness/servers/nats.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const STORE = "/mnt/backup/shop";
const TIME = /2026-01-31T12:00:05/g;

test("the backup guide's commands create and test a backup, then restore a file, some rows and the cluster", async (context) => {
  if (!await haveProgram(context, ["sqlite3", "--version"])) return;
  await using folder = await tempFolder();
  const guide = [
    readSection("docs/guide/backup.md", "Set up backups"),
    readSection("docs/guide/backup.md", "Snapshots and history"),
    readSection("docs/guide/backup.md", "Restore to a file"),
    readSection("docs/operate/restore.md", "Undo a mistake"),
    readSection("docs/guide/backup.md", "Test the backup"),
  ].join("\n");
  const blocks = blocksOf(guide).map((lines) => lines.join("\n").replaceAll(STORE, folder.file("store")));
  const marmot = marmotCommand().map((word) => `'${word}'`).join(" ");
  const run = async (script: string): Promise<string> => {
    const command = ["bash", "-ec", `marmot() { ${marmot} "$@"; }\n${script}`];
    const { code, stdout, stderr } = await runProgram(command, { cwd: folder.path });
    assert.equal(code, 0, `${script}: ${stderr}`);
    return stdout;
  };
  const sql = (text: string) => run(`sqlite3 -cmd ".timeout 9000" app.db "${text}"`);
  await sql(
    "PRAGMA journal_mode = WAL; CREATE TABLE notes(id INTEGER PRIMARY KEY, body); INSERT INTO notes VALUES (1, 'a')",
  );
  const [start = "", snapshot = "", newest = "", older = "", rows = "", cluster = "", verify = ""] = blocks;
  assert.equal(blocks.length, 7);
  const [make = "", line = ""] = start.trim().split("\n");
  await run(make);
  const args = line.split(" ").slice(1);
  await using node = await startProgram([...marmotCommand(), ...args, ...await natsServerFlags()], {
    cwd: folder.path,
  });
  await node.waitFor(/snapshot stored/, { timeoutMs: 100_000 });
  assert.match(await run(snapshot), /^Stored snapshot (\S+) in .*\n(.*\n)*\1 /);
  await sql("INSERT INTO notes VALUES (2, 'b')");
  assert.match(await run(verify), /Restored a test row from .*store: replicated in/);
  assert.match(await run("marmot status app.db"), /restore +last tested at 20/);
  const time = new Date().toISOString();
  await sql("DELETE FROM notes");
  await run(verify);
  const size = /: ([\d.]+ KB)\.$/m.exec(await run(newest))?.[1];
  assert.equal(size, formatBytes(statSync(folder.file("restored/app.db")).size));
  assert.match(await run(older.replace(TIME, time)), /^any time from/);
  const notes = (file: string) => run(`sqlite3 -cmd ".timeout 9000" ${file} "SELECT id, body FROM notes"`);
  assert.deepEqual([await notes("restored/app.db"), await notes("before/app.db")], ["", "1|a\n2|b\n"]);
  await run(rows);
  assert.equal(await notes("app.db"), "1|a\n2|b\n");
  await sql("UPDATE notes SET body = 'by mistake'");
  assert.match(await run(cluster.replace(TIME, time)), /Rows changed per table: notes 2/);
  assert.equal(await notes("app.db"), "1|a\n2|b\n");
  // Replace a chunk with a directory so that the restore fails. Unlike a resumable restore, it must leave no files.
  await run(`find store -name 000000 -exec rm {} ";" -exec mkdir {} ";"; if ${verify.trim()}; then exit 1; fi`);
  assert.deepEqual(readdirSync(folder.file("app.db-marmot")).filter((name) => name.startsWith("check-")), []);
});
