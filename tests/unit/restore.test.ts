/** Tests that `marmot conflicts --restore` restores the losing row without destroying other rows. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { readConflicts } from "../../src/sqlite/metadata/conflicts.ts";
import { restoreRow } from "../../src/sqlite/writer/restore_conflict_row.ts";
import { corePair } from "../harness/core_pair.ts";

interface Case {
  readonly schema: string;
  readonly ofA: string;
  readonly ofB: string;
  /** SQL that runs on node b before it restores the row that node a wrote. */
  readonly since?: string;
  readonly refused?: RegExp;
  readonly left: readonly (readonly unknown[])[];
}

const [INSERT_A, INSERT_B] = ["INSERT INTO t VALUES (1, 'x')", "INSERT INTO t VALUES (2, 'x')"];
const IN_PAIRS = "CREATE TABLE t(a, b, v, PRIMARY KEY (a, b)) WITHOUT ROWID";
const ANOTHER = /another row in t now has the same key/;

const CASES: Readonly<Record<string, Case>> = {
  "a displaced row does not overwrite a newer row with the same ID": {
    schema: "CREATE TABLE t(id INTEGER PRIMARY KEY, v UNIQUE)",
    ofA: INSERT_A,
    ofB: INSERT_B,
    since: "DELETE FROM t; INSERT INTO t VALUES (1, 'of somebody else')",
    refused: ANOTHER,
    left: [[1, "of somebody else"]],
  },
  "a deleted row does not overwrite a newer row with the same key": {
    schema: "CREATE TABLE t(id TEXT PRIMARY KEY, v); INSERT INTO t VALUES ('a', 0)",
    ofA: "UPDATE t SET v = 1",
    ofB: "DELETE FROM t",
    since: "INSERT INTO t VALUES ('a', 'new')",
    refused: ANOTHER,
    left: [["a", "new"]],
  },
  "restores the loser of an insert conflict once its key is free": {
    schema: IN_PAIRS,
    ofA: "INSERT INTO t VALUES (1, 1, 'a')",
    ofB: "INSERT INTO t VALUES (1, 1, 'b')",
    since: "DELETE FROM t",
    left: [[1, 1, "a"]],
  },
  "rejects the loser of an insert conflict while the winner still exists": {
    schema: IN_PAIRS,
    ofA: "INSERT INTO t VALUES (1, 1, 'a')",
    ofB: "INSERT INTO t VALUES (1, 1, 'b')",
    refused: ANOTHER,
    left: [[1, 1, "b"]],
  },
  "does not delete rows through ON CONFLICT REPLACE": {
    schema: "CREATE TABLE t(id INTEGER PRIMARY KEY, v UNIQUE ON CONFLICT REPLACE)",
    ofA: INSERT_A,
    ofB: INSERT_B,
    refused: /UNIQUE constraint failed/,
    left: [[2, "x"]],
  },
  "does not silently skip the row through ON CONFLICT IGNORE": {
    schema: "CREATE TABLE t(id INTEGER PRIMARY KEY, v UNIQUE ON CONFLICT IGNORE)",
    ofA: INSERT_A,
    ofB: INSERT_B,
    refused: /UNIQUE constraint failed/,
    left: [[2, "x"]],
  },
  "restores a value after its table and column were renamed": {
    schema: "CREATE TABLE t(id INTEGER PRIMARY KEY, v, g AS (v || '!')); INSERT INTO t VALUES (1, 0)",
    ofA: "UPDATE t SET v = 'a'",
    ofB: "UPDATE t SET v = 'b'",
    since: "ALTER TABLE t RENAME COLUMN v TO w; ALTER TABLE t RENAME TO u; CREATE VIEW t AS SELECT * FROM u",
    left: [[1, "a", "a!"]],
  },
};

for (const [promise, { schema, ofA, ofB, since, refused, left }] of Object.entries(CASES)) {
  test(promise, async () => {
    await using pair = await corePair(schema);
    const { a, b, stream } = pair;
    await pair.converged();
    a.run(ofA);
    b.run(ofB);
    a.node.publish(0);
    stream.flush();
    await pair.converged();
    if (since !== undefined) b.run(since);
    b.node.install();
    const [conflict] = readConflicts(b.node.db, {});
    const restore = () => restoreRow(b.node.db, conflict!.loser!, conflict!.kind);
    if (refused === undefined) restore();
    else assert.throws(restore, refused);
    assert.deepEqual(b.rows("SELECT * FROM t"), left);
  });
}

test("restores a row in a table without a primary key", async () => {
  await using pair = await corePair("CREATE TABLE t(v)", { rowidTables: true });
  const { a, b, stream } = pair;
  a.run("INSERT INTO t VALUES ('a')");
  b.run("INSERT INTO t VALUES ('b')");
  a.node.publish(0);
  stream.flush();
  await pair.converged();
  const [conflict] = readConflicts(b.node.db, {});
  restoreRow(b.node.db, conflict!.loser!, conflict!.kind);
  assert.deepEqual(b.rows("SELECT v FROM t ORDER BY v"), [["a"], ["b"]]);
});
