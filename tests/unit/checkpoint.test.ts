/** Tests when the WAL checkpointer truncates the WAL, using a virtual clock. */
import assert from "node:assert/strict";
import { statSync } from "node:fs";
import { test } from "node:test";
import type { Runtime } from "../../src/core/runtime_interface.ts";
import { WalCheckpointer } from "../../src/sqlite/driver/checkpoint.ts";
import { openDatabase } from "../../src/sqlite/driver/connection.ts";
import { tempFolder } from "../harness/tmp.ts";

const LONG_AGO = { external: 0, own: 0 };
const COMMITS = 100;
const RESTS_MS = 100;

test("truncates the WAL once the application is idle, unless it commits during the checkpoint", async () => {
  await using case_ = await start();
  case_.meanwhile = () => case_.app.exec("INSERT INTO t VALUES (2)");
  case_.wal.step(LONG_AGO, false);
  // Truncating now would copy the new commit while blocking all writers.
  assert.ok(case_.walBytes() > 0);
  case_.meanwhile = () => {};
  case_.now += case_.wal.step(LONG_AGO, false);
  case_.wal.step(LONG_AGO, false);
  assert.equal(case_.walBytes(), 0);
});

for (
  const { disk, takesMs, least, most } of [
    { disk: "an idle disk", takesMs: 0, least: COMMITS - 1, most: COMMITS },
    { disk: "a busy disk", takesMs: 500, least: 10, most: COMMITS / 4 },
  ]
) {
  test(`truncates the WAL after ${least} to ${most} of ${COMMITS} commits made two seconds apart on ${disk}`, async () => {
    await using case_ = await start();
    case_.lookTakesMs = takesMs;
    let emptied = 0;
    for (let commit = 0; commit < COMMITS; commit++) {
      case_.now = 1_000_000 + 2_000 * commit;
      case_.app.exec("INSERT INTO t VALUES (2)");
      const last = { external: case_.now - RESTS_MS, own: case_.now - RESTS_MS };
      case_.wal.step(last, false);
      if (case_.walBytes() === 0) emptied++;
    }
    assert.ok(emptied >= least && emptied <= most, String(emptied));
  });
}

test("truncates the WAL soon after the application stops, even on a busy disk", async () => {
  await using case_ = await start();
  case_.lookTakesMs = 3_000;
  const stopped = case_.now;
  const last = { external: stopped, own: stopped };
  case_.now += RESTS_MS;
  // The application's last commit arrives while the earlier commits are being checkpointed.
  case_.meanwhile = () => case_.app.exec("INSERT INTO t VALUES (2)");
  const pause = case_.wal.step(last, false);
  assert.ok(case_.walBytes() > 0);
  [case_.meanwhile, case_.lookTakesMs] = [() => {}, 0];
  case_.now += pause;
  case_.wal.step(last, false);
  assert.equal(case_.walBytes(), 0);
  assert.ok(case_.now - stopped < 15_000, String(case_.now - stopped));
});

/** Creates a database with one commit in its WAL, and a virtual clock that advances each time it is read. */
async function start() {
  const folder = await tempFolder();
  const path = folder.file("app.db");
  const app = openDatabase(path);
  app.exec("PRAGMA journal_mode = WAL; CREATE TABLE t(v); INSERT INTO t VALUES (1)");
  const db = openDatabase(path);
  const state = {
    app,
    now: 100_000,
    lookTakesMs: 0,
    /** Called between the checkpoint and the truncation. */
    meanwhile: () => {},
    walBytes: () => statSync(`${path}-wal`).size,
  };
  const now = () => (state.now += state.lookTakesMs) - state.lookTakesMs;
  const reading = () => void state.meanwhile();
  const runtime = { clock: { now }, openTransactions: () => ({ reading, writing: () => false }) };
  return Object.assign(state, {
    wal: new WalCheckpointer(db, runtime as unknown as Runtime),
    async [Symbol.asyncDispose]() {
      db.close();
      app.close();
      await folder[Symbol.asyncDispose]();
    },
  });
}
