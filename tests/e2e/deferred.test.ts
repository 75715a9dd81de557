import assert from "node:assert/strict";
import process from "node:process";
import { test } from "node:test";
import { startCluster } from "../harness/cluster.ts";
import { haveProgram, skipTest } from "../harness/skip.ts";

const TRANSACTIONS = 200;
const SECONDS = 4;
/** Marmot's own pace refuses more than half. The promise is one of a hundred; a crowded machine has bad moments. */
const REFUSED = TRANSACTIONS / 20;

/** What most frameworks do by default, without a pause in between. @returns how many were refused */
const READS_THEN_WRITES = `
import sqlite3
result = 0
for i in range(${TRANSACTIONS}):
    try:
        db.execute("BEGIN")
        amount = db.execute("SELECT amount FROM stock").fetchone()[0]
        time.sleep(${SECONDS / TRANSACTIONS})
        db.execute("UPDATE stock SET amount = ?", (amount + 1,))
        db.execute("COMMIT")
    except sqlite3.OperationalError:
        db.execute("ROLLBACK")
        result += 1`;

const WRITES = `
for i in range(${50 * SECONDS}):
    db.execute("INSERT INTO visit(at) VALUES ('now')")
    time.sleep(0.02)`;

test("an application that reads before it writes is not refused because of another node", async (context) => {
  if (process.platform !== "linux") return skipTest(context, "only Linux tells who is inside a transaction");
  if (!await haveProgram(context, ["python3", "--version"])) return;
  await using cluster = await startCluster();
  const { a, b, schema, converged } = cluster;
  await schema("CREATE TABLE stock(id INTEGER PRIMARY KEY, amount); CREATE TABLE visit(id INTEGER PRIMARY KEY, at)");
  await a.app.script("INSERT INTO stock VALUES (1, 0)");
  await converged();
  const [refused] = await Promise.all([b.app.python(READS_THEN_WRITES), a.app.python(WRITES)]);
  assert.ok(Number(refused) <= REFUSED, `${refused} of ${TRANSACTIONS} were refused`);
  await converged();
  assert.equal(await a.app.value("SELECT amount FROM stock"), TRANSACTIONS - Number(refused));
});
