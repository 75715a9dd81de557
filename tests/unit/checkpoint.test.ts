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

test("the WAL is emptied once the application rests, but not if it commits while the pages are copied", async () => {
  await using case_ = await start();
  case_.meanwhile = () => case_.app.exec("INSERT INTO t VALUES (2)");
  case_.wal.step(LONG_AGO, false);
  // emptying it would have copied that commit, while nobody else can write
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
  test(`beside an application that commits every other second, the WAL is emptied for ${least} to ${most} of ${COMMITS} commits with ${disk}`, async () => {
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

test("a busy disk does not keep the WAL full for long after the application was stopped", async () => {
  await using case_ = await start();
  case_.lookTakesMs = 3_000;
  const stopped = case_.now;
  const last = { external: stopped, own: stopped };
  case_.now += RESTS_MS;
  // its last commit comes while the ones before are copied
  case_.meanwhile = () => case_.app.exec("INSERT INTO t VALUES (2)");
  const pause = case_.wal.step(last, false);
  assert.ok(case_.walBytes() > 0);
  [case_.meanwhile, case_.lookTakesMs] = [() => {}, 0];
  case_.now += pause;
  case_.wal.step(last, false);
  assert.equal(case_.walBytes(), 0);
  assert.ok(case_.now - stopped < 15_000, String(case_.now - stopped));
});

/** A database whose WAL has a commit that is not copied yet, and a clock that goes on when it is looked at. */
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
    /** called between copying and emptying */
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
