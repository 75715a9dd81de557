import assert from "node:assert/strict";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { LimitedDisk } from "../harness/disk.ts";
import { startNatsServer } from "../harness/nats.ts";
import { type Program, startProgram, withTimeout } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";
import { skipTest } from "../harness/skip.ts";
import { tempFolder } from "../harness/tmp.ts";

const DISK_BYTES = 4 * 1024 * 1024;
const PROMPT_MS = 20_000;
const POLL_MS = 50;

function write(path: string, sql: string): void {
  const db = new DatabaseSync(path, { timeout: PROMPT_MS });
  db.exec(sql);
  db.close();
}

/** Writes something while Marmot stands still. It holds no lock then: this writer has it before Marmot is frozen. */
function writeBesideFrozen(marmot: Program, path: string, sql: string): void {
  const db = new DatabaseSync(path, { timeout: PROMPT_MS });
  db.exec("BEGIN IMMEDIATE");
  marmot.freeze();
  db.exec(`${sql}; COMMIT`);
  db.close();
}

/** @returns false if somebody reads what is in it: it is not worth waiting for a frozen reader */
function emptiesWal(path: string): boolean {
  const db = new DatabaseSync(path, { timeout: 0 });
  const done = db.prepare("PRAGMA wal_checkpoint(TRUNCATE)").get();
  db.close();
  return done?.busy === 0;
}

async function published(path: string): Promise<void> {
  const poll = async () => {
    for (;;) {
      const db = new DatabaseSync(path, { timeout: PROMPT_MS });
      const pending = db.prepare("SELECT count(*) AS entries FROM __marmot__t_change_log WHERE op > 0").get();
      db.close();
      if (pending?.entries === 0) return;
      await sleep(POLL_MS);
    }
  };
  await withTimeout(PROMPT_MS, poll(), () => "something is still pending");
}

test("a node whose disk is full waits, at its start and while it runs, and goes on once there is room", async (context) => {
  await using folder = await tempFolder();
  await using disk = await LimitedDisk.mount(folder.file("disk"), DISK_BYTES) ?? null;
  if (disk === null) return skipTest(context, "no file system of limited size can be mounted here");
  await using server = await startNatsServer();
  const path = `${disk.path}/my.db`;
  write(path, "PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  const command = [...marmotCommand(), "--db-path", path, "--nats-url", server.url];
  {
    await using first = await startProgram(command);
    await first.waitFor("connected");
    await first.stop();
  }
  write(path, "INSERT INTO t VALUES (1, 'while Marmot is down')");
  await disk.fill();
  await using marmot = await startProgram(command);
  await marmot.waitFor(/the disk .*: waiting/);
  await disk.free();
  await marmot.waitFor("connected");
  await published(path);

  for (;; await published(path)) {
    writeBesideFrozen(marmot, path, "INSERT INTO t(v) VALUES ('with room')");
    // An acknowledgement needs room then. Frozen while it reads, Marmot keeps the WAL as it is.
    if (emptiesWal(path)) break;
    marmot.signal("SIGCONT");
  }
  await disk.fill();
  marmot.signal("SIGCONT");
  await marmot.waitFor("cannot go on for now");
  const said = marmot.output.length;
  assert.throws(() => write(path, "INSERT INTO t(v) VALUES ('without room')"), /full|I\/O/);
  await disk.free();
  write(path, "INSERT INTO t(v) VALUES ('with room again')");
  await published(path);
  assert.doesNotMatch(marmot.output.slice(said), /ended|unexpected/);
});
