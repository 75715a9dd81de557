/** Tests on which connection the reports of a running node read. */
import assert from "node:assert/strict";
import { renameSync } from "node:fs";
import { test } from "node:test";
import type { Database } from "../../../src/core/database_interface.ts";
import { MarmotError } from "../../../src/core/errors.ts";
import { DashboardConflicts } from "../../../src/http/dashboard_conflicts.ts";
import { createInternalTables } from "../../../src/sqlite/catalog/internal_tables.ts";
import { BusyError, openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { readForReport, shareWithReports } from "../../../src/state/report_connection.ts";
import { memoryCluster } from "../../harness/in_process/memory_cluster.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

function createDatabase(path: string, value: string): void {
  using db = openDatabase(path);
  db.exec(`CREATE TABLE t(v); INSERT INTO t VALUES ('${value}')`);
}

const readValue = (db: Database) => db.prepare("SELECT v FROM t").get()![0];

test("reports open no connection while the node runs", async () => {
  await using cluster = await memoryCluster();
  const member = cluster.add("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  const countConnections = () => new Set([1, 2].map(() => readForReport(member.path, 0, (db) => db))).size;
  await member.start();
  assert.equal(countConnections(), 1);
  await member.stop();
  assert.equal(countConnections(), 2);
});

test("the dashboard reads its conflicts on the node's connection", async () => {
  await using folder = await tempFolder();
  createDatabase(folder.file("a.db"), "old");
  using own = openDatabase(folder.file("a.db"));
  createInternalTables(own, new Set());
  using sharing = new DisposableStack();
  sharing.defer(shareWithReports(own));
  const conflicts = new DashboardConflicts(own.path);
  assert.deepEqual(conflicts.read(), []);
  own.prepare = () => {
    throw new BusyError("database is locked");
  };
  assert.throws(() => conflicts.read(), (error) => error instanceof MarmotError && error.cause instanceof BusyError);
});

test("a report uses a new connection to wait for a lock, during a maintenance, and for a replaced file", async () => {
  await using folder = await tempFolder();
  const [path, other] = [folder.file("a.db"), folder.file("b.db")];
  createDatabase(path, "old");
  createDatabase(other, "new");
  using own = openDatabase(path);
  using sharing = new DisposableStack();
  sharing.defer(shareWithReports(own));
  const readUnlessOwn = (db: Database) => {
    if (db === own) throw new BusyError("database is locked");
    return readValue(db);
  };
  assert.equal(readForReport(path, 1_000, readUnlessOwn), "old");
  assert.throws(() => readForReport(path, 0, readUnlessOwn), BusyError);
  const resume = own.suspend!();
  assert.equal(readForReport(path, 0, readValue), "old");
  resume();
  renameSync(other, path);
  assert.equal(readForReport(path, 0, readValue), "new");
});
