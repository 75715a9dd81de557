/** Tests that a start keeps the commits which 0.13 confirmed in a database of `--files` without storing them. */
import assert from "node:assert/strict";
import fs from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { OutcomeUnknownError } from "../../../src/core/write_lease_interface.ts";
import type { StagedChange } from "../../../src/parts/uploads/capture.ts";
import { systemClock } from "../../../src/runtime/system_runtime.ts";
import { createMessenger, signal, type Site, testPair, until } from "../../harness/in_process/file_sites.ts";

const LEDGER = "ledger.db";

function createLedger(site: Site): void {
  using db = new DatabaseSync(site.at(LEDGER));
  db.exec("PRAGMA journal_mode = WAL; CREATE TABLE entry(name); INSERT INTO entry VALUES ('rent')");
}

/** Leaves the files as an application does that is killed after a commit. */
function commitAndCrash(site: Site): void {
  const files = [site.at(LEDGER), site.at(`${LEDGER}-wal`)];
  const db = new DatabaseSync(site.at(LEDGER));
  db.exec("INSERT INTO entry VALUES ('salary')");
  const contents = files.map((file) => fs.readFileSync(file));
  db.close();
  files.forEach((file, index) => fs.writeFileSync(file, contents[index]!));
}

function addEntry(site: Site, name: string): void {
  using db = new DatabaseSync(site.at(LEDGER));
  db.exec("CREATE TABLE IF NOT EXISTS entry(name)");
  db.prepare("INSERT INTO entry VALUES (?)").run(name);
}

function readEntries(site: Site): unknown[] {
  using db = new DatabaseSync(site.at(LEDGER));
  return db.prepare("SELECT name FROM entry").all().map(({ name }) => name);
}

testPair("the first start after 0.13 keeps the commits since a database was last stored", async (a, b) => {
  await a.run(() => createLedger(a));
  await a.crashDuring(() => commitAndCrash(a));
  fs.rmSync(join(a.folder, "files-open-databases"), { force: true });
  await a.start();
  await a.run(() => assert.deepEqual(readEntries(a), ["rent", "salary"]));
  await b.run(() => assert.deepEqual(readEntries(b), ["rent", "salary"]));
});

testPair("a later start undoes the unconfirmed commits of a database", async (a) => {
  await a.run(() => {
    createLedger(a);
    const later = new Date(Date.now() + 1_000);
    fs.utimesSync(a.at(LEDGER), later, later);
  });
  await a.crashDuring(() => commitAndCrash(a));
  await a.start();
  await a.run(() => assert.deepEqual(readEntries(a), ["rent"]));
});

testPair(
  "an older database that was never stored is not set aside with the files of unconfirmed work",
  async (a, b) => {
    await a.run();
    await a.rest();
    await a.mirror.close();
    createLedger(a);
    // The checkpoint must be later than the creation by more than its margin.
    await systemClock.sleep(2_100, signal);
    fs.utimesSync(join(a.folder, "files-checkpoint.json"), new Date(), new Date());
    await a.node.withWriteLease(() => (commitAndCrash(a), a.write("unconfirmed", "upload")));
    await b.run();
    await a.start();
    await until(() => !fs.existsSync(a.at("unconfirmed")));
    await a.run(() => assert.deepEqual(readEntries(a), ["rent", "salary"]));
  },
);

const NEVER_STORED = /ledger.db .* the cluster has never stored/;

for (const earlier of [[], ["rent"]]) {
  const kind = earlier.length === 0 ? "never stored" : "stored only once";
  testPair(
    `a database that 0.13 has ${kind} stays in place if another node publishes its own`,
    async (a, b) => {
      await a.run(() => earlier.forEach((name) => addEntry(a, name)));
      await b.run();
      for (const [site, name] of [[a, "salary"], [b, "test"]] as const) {
        await site.mirror.stop(signal);
        // The change must be later than the stored version.
        await until(() => (fs.statSync(site.at(LEDGER), { throwIfNoEntry: false })?.mtimeMs ?? 0) < Date.now() - 20);
        addEntry(site, name);
        fs.rmSync(join(site.folder, "files-open-databases"));
      }
      await b.start();
      await b.mirror.flush(signal);
      await a.start();
      await a.reports(NEVER_STORED);
      await assert.rejects(a.run(() => addEntry(a, "tax")), OutcomeUnknownError);
      await assert.rejects(b.run(() => addEntry(b, "gift")), OutcomeUnknownError);
      await b.reports(/another copy that was never stored is on/);
      await a.run(() => a.write("photo", "text"));
      assert.equal((await b.request()).photo, "text");

      await a.crashDuring(() => {});
      await a.start();
      await a.run(() => assert.deepEqual(readEntries(a), [...earlier, "salary", "tax"]));
      assert.ok(!fs.existsSync(join(a.folder, "displaced-files")));

      fs.rmSync(a.at(LEDGER));
      await until(() => fs.existsSync(a.at(LEDGER)));
      // The file appears before the node has finished replacing it.
      await until(() => !a.node.problems.active.some(({ reason }) => NEVER_STORED.test(reason)));
      await b.run(() => addEntry(b, "bonus"));
      await a.run(() => assert.deepEqual(readEntries(a), [...earlier, "test", "gift", "bonus"]));
      await until(() => a.node.problems.active.length + b.node.problems.active.length === 0);
    },
    true,
    createMessenger(),
  );
}

testPair("two nodes that publish their own copies of a database at once both keep them", async (a, b) => {
  const sites = [a, b];
  const staged = await Promise.all(sites.map(async (site, index) => {
    addEntry(site, `entry ${index}`);
    const options = { wasWritten: true, limit: "add", defersLastPart: true } as const;
    return await site.mirror["capture"].stage(`uploads/${LEDGER}`, options) as StagedChange;
  }));
  await Promise.all(sites.map((site, index) => site.mirror["capture"].commit([staged[index]!], undefined)));
  await until(() => sites.some(({ node }) => node.problems.active.some(({ reason }) => NEVER_STORED.test(reason))));
  assert.deepEqual(sites.map(readEntries), [["entry 0"], ["entry 1"]]);
});

testPair("a database that unconfirmed work has created gives way to a confirmed one", async (a, b) => {
  await a.crashDuring(() => addEntry(a, "unconfirmed"));
  await b.run(() => addEntry(b, "rent"));
  await a.start();
  await a.run(() => assert.deepEqual(readEntries(a), ["rent"]));
  assert.equal(a.listDisplaced().length, 1);
});
