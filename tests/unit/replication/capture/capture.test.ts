/** Tests scanning, reading and deleting change log entries, and grouping them into batches. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { decodeMessage } from "../../../../src/wire/message_codec.ts";
import type { Database } from "../../../../src/core/database_interface.ts";
import { ChangeLog } from "../../../../src/sqlite/changelog/change_log.ts";
import { openDatabase } from "../../../../src/sqlite/driver/connection.ts";
import { corePair } from "../../../harness/in_process/core_pair.ts";
import { CoreNode, settle } from "../../../harness/in_process/core_node.ts";
import { MemoryStream } from "../../../harness/doubles/memory_stream.ts";
import { tempFolder } from "../../../harness/runner/tmp.ts";

const SHARDS = 16;

test("keeps a transaction in one batch at startup when pending sequence numbers are high", async () => {
  await using pair = await corePair(
    "CREATE TABLE t(id INTEGER PRIMARY KEY, v); CREATE TABLE u(id INTEGER PRIMARY KEY, v)",
  );
  const { a, stream } = pair;
  await pair.converged();
  a.crash();
  a.run("BEGIN; INSERT INTO t VALUES (1, 'a'); INSERT INTO u VALUES (1, 'a'); COMMIT");
  for (const table of ["t", "u"]) a.run(`UPDATE __marmot__${table}_change_log SET seq = seq + 200000`);
  a.start();
  await pair.converged("t", "u");
  const batches = stream.messages.map(({ data }) => decodeMessage(data)).filter(({ frame }) => frame.length > 0);
  assert.equal(batches.length, 1);
});

test("keeps a transaction in one batch at startup when a few pending entries span a wide sequence range", async () => {
  await using pair = await corePair(
    "CREATE TABLE t(id INTEGER PRIMARY KEY, v); CREATE TABLE u(id INTEGER PRIMARY KEY, v)",
  );
  const { a, stream } = pair;
  await pair.converged();
  a.crash();
  a.run("INSERT INTO t VALUES (1, 'a')");
  a.run("BEGIN; INSERT INTO t VALUES (2, 'b'); INSERT INTO u VALUES (2, 'b'); COMMIT");
  // Simulate the gap that remains after another shard's entries have been acknowledged.
  a.run("UPDATE __marmot__t_change_log SET seq = 200000 WHERE seq = 2");
  a.start();
  await pair.converged("t", "u");
  const batches = stream.messages.map(({ data }) => decodeMessage(data)).filter(({ frame }) => frame.length > 0);
  assert.equal(batches.length, 1);
});

test("publishes entries written between the commit of an acknowledgement and the next scan", async () => {
  let afterCommit: (() => void) | undefined;
  await using pair = await corePair("CREATE TABLE t(id INTEGER PRIMARY KEY, v)", {
    wrap: (db) => ({
      path: db.path,
      inode: db.inode,
      prepare: (sql) => db.prepare(sql),
      exec(sql) {
        db.exec(sql);
        if (sql === "COMMIT") afterCommit?.();
      },
      transactions: { hooks: [] },
      setAuthorizer: (authorizer) => db.setAuthorizer(authorizer),
      function: (...args) => db.function(...args),
      close: () => db.close(),
    }),
  });
  const { a, b, stream } = pair;
  await pair.converged();
  a.run("INSERT INTO t VALUES (1, 'a'), (2, 'a'), (3, 'a')");
  a.node.publish(0);
  stream.flush();
  await settle();
  a.node.receive(0, 9);
  afterCommit = () => {
    afterCommit = undefined;
    a.run("INSERT INTO t VALUES (4, 'b'); UPDATE t SET v = 'c' WHERE id = 2");
  };
  a.node.apply(0);
  await pair.converged("t");
  assert.deepEqual(b.rows("SELECT v FROM t"), [["a"], ["c"], ["a"], ["b"]]);
});

test("detects an older copy of the file by missing entries that were scanned but not yet read", async () => {
  await using pair = await corePair("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  const { a } = pair;
  await pair.converged("t");
  const { capture } = a.node;
  a.run("INSERT INTO t VALUES (1, 'a'), (2, 'b')");
  assert.deepEqual(capture.scan(), { kind: "scanned", changes: 2 });
  assert.ok(capture.areLogsIntact());
  a.run("DELETE FROM __marmot__t_change_log WHERE seq = 2");
  assert.ok(!capture.areLogsIntact());
  a.run("DROP TABLE __marmot__t_change_log");
  assert.ok(!capture.areLogsIntact());
});

/** The query that a starting node uses to split a backlog into batches. */
const OLDEST_ENTRY_SQL = 'SELECT seq FROM "__marmot__t_change_log" WHERE op > 0 ORDER BY seq LIMIT 1';

test("publishes a backlog although the database is locked while it is being split at startup", async () => {
  let [inTransaction, locked] = [false, false];
  const schema = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
  await using pair = await corePair(schema, {
    wrap: (db) => ({
      path: db.path,
      inode: db.inode,
      prepare(sql) {
        const statement = db.prepare(sql);
        if (sql !== OLDEST_ENTRY_SQL) return statement;
        return {
          ...statement,
          get(...params) {
            if (!locked || inTransaction) return statement.get(...params);
            locked = false;
            throw new Error("database is locked");
          },
        };
      },
      exec(sql) {
        db.exec(sql);
        inTransaction = sql.startsWith("BEGIN");
      },
      transactions: { hooks: [] },
      setAuthorizer: (authorizer) => db.setAuthorizer(authorizer),
      function: (...args) => db.function(...args),
      close: () => db.close(),
    }),
  });
  const { a, b } = pair;
  await pair.converged();
  a.crash();
  a.run("INSERT INTO t VALUES (1, 'a')");
  const rows =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i <= 100000) SELECT 3, i + 1 FROM n";
  a.run(`INSERT INTO __marmot__t_change_log(op, val_id) ${rows}; UPDATE t SET v = 'b'`);
  a.start();
  locked = true;
  assert.throws(() => a.node.capture.scan(), /locked/);
  await pair.converged("t");
  assert.deepEqual(b.rows("SELECT v FROM t"), [["b"]]);
});

/** The change log layout of a table that has only a key column. */
const KEY_ONLY_LAYOUT = {
  table: "t",
  columns: ["id"],
  key: [0],
  fingerprint: "",
  affinities: ["N"],
  collations: [],
  backfilledThrough: new Map(),
  nullableKey: false,
};

test("does not repeatedly prefetch large rows when the caller consumes one at a time", () => {
  const db = openDatabase(":memory:");
  db.exec(`CREATE TABLE __marmot__t_change_log(seq INTEGER PRIMARY KEY, op, stamp, val_id);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 40)
      INSERT INTO __marmot__t_change_log SELECT i, 1, i, zeroblob(600000) FROM n`);
  let rows = 0;
  const prepare = (sql: string) => {
    const statement = db.prepare(sql);
    const all: typeof statement.all = (...params) => {
      const found = statement.all(...params);
      rows += found.length;
      return found;
    };
    return { ...statement, all };
  };
  const log = new ChangeLog({ prepare, function: db.function.bind(db) } as Database, KEY_ONLY_LAYOUT, "UTF-8");
  for (let seq = 0; seq < 40; seq++) {
    const [change] = log.read(seq, 40, 40);
    assert.equal(change?.seq, seq + 1);
  }
  assert.ok(rows <= 40 + 16, `${rows} rows`);
  db.close();
});

test("deletes exactly the given entries, whether or not they are adjacent or sorted", () => {
  const db = openDatabase(":memory:");
  db.exec("CREATE TABLE __marmot__t_change_log(seq INTEGER PRIMARY KEY, op, stamp, val_id)");
  const log = new ChangeLog(db, KEY_ONLY_LAYOUT, "UTF-8");
  for (const seqs of [[5], [2, 3, 4, 5, 6, 7, 8, 9], [9, 1, 5], [10, 2, 4, 3], [1, 2, 3, 4, 7, 8, 9, 10]]) {
    db.exec(`WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10)
      INSERT OR REPLACE INTO __marmot__t_change_log SELECT i, 1, i, i FROM n`);
    log.delete(seqs);
    const remaining = [...log.read(0, 10, 10)].map(({ seq }) => seq);
    assert.deepEqual(remaining, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10].filter((seq) => !seqs.includes(seq)));
  }
  db.close();
});

test("never reuses sequence numbers after acknowledgement, and does not treat the high-water mark as an entry", () => {
  const db = openDatabase(":memory:");
  db.exec("CREATE TABLE __marmot__t_change_log(seq INTEGER PRIMARY KEY, op, stamp, val_id)");
  const log = new ChangeLog(db, KEY_ONLY_LAYOUT, "UTF-8");
  const add = () => db.exec("INSERT INTO __marmot__t_change_log(op, stamp, val_id) VALUES (1, 7, 7)");
  const rows = () => Number(db.prepare("SELECT count(*) FROM __marmot__t_change_log").get()![0]);
  for (let seq = 1; seq <= 9; seq += 3) {
    for (let i = 0; i < 3; i++) add();
    assert.equal(log.highest(), seq + 2);
    assert.equal(log.lowest(), seq);
    log.delete([seq + 2]);
    log.delete([seq, seq + 1]);
    assert.deepEqual([log.highest(), log.lowest(), log.count(10), rows()], [seq + 2, undefined, 0, 1]);
    assert.deepEqual([...log.read(0, 10, 10)], []);
    assert.deepEqual(log.filterPending([seq + 2], [0n]), []);
  }
  db.close();
});

test("uses large batches for a table spread over many shards, and small batches for a table on a single shard", async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  const app = openDatabase(path);
  app.exec("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  const streams = Array.from({ length: SHARDS }, (_, shard) => new MemoryStream(`changes-${shard + 1}`));
  for (const placement of ["rows", "whole"] as const) {
    const node = new CoreNode({ path, streams, hex: (digits) => "a".repeat(digits) });
    const { capture, mapping, installed } = node;
    capture.loadSchema(mapping.logs, new Map([["t", { placement, home: "t" }]]), installed.version);
    for (let i = 0; i < 40; i++) {
      app.exec("WITH r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < 100) INSERT INTO t(v) SELECT n FROM r");
      capture.scan();
    }
    const parts = streams.map((_, shard) => capture.read(shard, 0)?.changes ?? 0);
    if (placement === "rows") assert.equal(parts.reduce((sum, changes) => sum + changes), 4_000);
    else assert.equal(Math.max(...parts), 400);
    node.close();
    app.exec("DELETE FROM t; DELETE FROM __marmot__t_change_log");
  }
  app.close();
});

test("sends a backlog in larger batches only after a frame of small changes, and never splits a transaction", async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  using app = openDatabase(path);
  app.exec("CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  const node = new CoreNode({ path, streams: [new MemoryStream("changes-1")], hex: (digits) => "a".repeat(digits) });
  /** Commits transactions of 150 rows, and returns the number of changes in each of their batches. */
  const listBatches = (transactions: number, valueBytes: number) => {
    for (let i = 0; i < transactions; i++) {
      app.exec(`WITH r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < 150)
        INSERT INTO t(v) SELECT randomblob(${valueBytes}) FROM r`);
      node.capture.scan();
    }
    const sizes = [];
    for (let part; (part = node.capture.read(0, 0)) !== undefined;) {
      assert.ok(part.last);
      sizes.push(part.changes);
    }
    return sizes;
  };
  assert.deepEqual(listBatches(16, 100), [450, 900, 900, 150]);
  assert.deepEqual(listBatches(13, 300), [900, 450, 450, 150]);
  node.close();
});
