/** Tests the replication of virtual tables through mirrors, between nodes in this process. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { MirrorCapture } from "../../../src/replication/capture/mirror_capture.ts";
import { writeInJob } from "../../../src/replication/migration/job_context.ts";
import { refillVirtualTables } from "../../../src/sqlite/image/local_effects.ts";
import { checkSchema } from "../../../src/doctor/schema_check.ts";
import { cleanUp } from "../../../src/node/admin/cleanup.ts";
import { readIdReport } from "../../../src/node/admin/id_report.ts";
import type { NodeOptions } from "../../../src/node/node.ts";
import { BusyError, openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { waitUntil } from "../../harness/processes/cluster.ts";
import { corePair } from "../../harness/in_process/core_pair.ts";
import { type MemoryCluster, memoryCluster, type MemoryMember } from "../../harness/in_process/memory_cluster.ts";
import { startMigratingCluster } from "../../harness/in_process/migrating_cluster.ts";
import { Random } from "../../harness/runner/random.ts";
import { FIRST_SEED } from "../../harness/runner/seeds.ts";
import { dropIdReserves } from "../../harness/faults/lost_reserves.ts";

const SEARCH = "CREATE VIRTUAL TABLE search USING fts5(title); INSERT INTO search VALUES ('printers'), ('scanners');";
const TITLES = "SELECT group_concat(rowid || ' ' || title, ', ') FROM search";
const MIRRORS = "SELECT count(*) FROM sqlite_schema WHERE name GLOB '*_mirror_????????'";

/** Only the first node gets the option. */
async function startPair(cluster: MemoryCluster, schema: string, options: Partial<NodeOptions> = {}) {
  const [a, b] = [cluster.add(schema), cluster.add(schema)];
  await a.start({ virtualTables: true, ...options });
  await b.start(options);
  return [a, b] as const;
}

async function waitForValue(members: readonly MemoryMember[], sql: string, expected: unknown): Promise<void> {
  const hasValue = ({ value }: MemoryMember) => {
    // Load the current schema first, in which the table may not exist yet.
    const exists = value("SELECT count(*) FROM sqlite_schema WHERE name = 'search'") === 1;
    return (exists || !sql.includes("search")) && value(sql) === expected;
  };
  await waitUntil(`${sql} returns ${expected}`, () => Promise.resolve(members.every(hasValue)));
}

test("conflicting random writes to every kind of virtual table converge with intact indexes", async () => {
  const tables = {
    f3: "fts3(a, b)",
    f4: "fts4(a, b)",
    '"F ""5"': "fts5(a, b)",
    box: "rtree(id, a, b)",
    aux: "rtree(id, x, a, +b)",
  };
  await using cluster = await memoryCluster();
  const schema = Object.entries(tables).map(([name, module]) => `CREATE VIRTUAL TABLE ${name} USING ${module};`);
  const members = await startPair(cluster, schema.join(""));
  const [random, names] = [new Random(FIRST_SEED), Object.keys(tables)];
  const insert = (name: string, rowid: number) =>
    `INSERT INTO ${name}(${/box|aux/.test(name) ? "id" : "rowid"}, a, b) VALUES (${rowid}, ${random.next()}, ${
      1 + random.next()
    })`;
  for (let step = 0; step < 400; step++) {
    const [name, rowid] = [names[random.below(names.length)]!, random.below(8)];
    const sql = `DELETE FROM ${name} WHERE rowid = ${rowid}; ${random.below(4) === 0 ? "" : insert(name, rowid)}`;
    members[random.below(2)]!.app.exec(sql);
    if (random.below(4) === 0) await new Promise((resolve) => setTimeout(resolve));
  }
  for (const name of names) {
    members.forEach(({ app }, index) => app.exec(insert(name, 100 + index)));
    await waitForValue(members, `SELECT count(*) FROM ${name} WHERE rowid >= 100`, 2);
    const read = ({ app }: MemoryMember) =>
      JSON.stringify(app.prepare(`SELECT rowid, * FROM ${name} ORDER BY 1`).all());
    await waitUntil(`${name} converges`, () => Promise.resolve(read(members[0]) === read(members[1])));
  }
  for (const { value } of members) assert.equal(value("PRAGMA integrity_check"), "ok");
});

test("the option on one node combines the existing rows, and a stopped node's stale rows yield", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = await startPair(cluster, SEARCH, { virtualTables: false });
  b.app.exec("INSERT INTO search VALUES ('only on b')");
  assert.equal(a.value(MIRRORS), 0);
  await Promise.all([a.stop(), b.stop()]);
  await a.start({ virtualTables: true });
  await waitForValue([a], MIRRORS, 1);
  a.app.exec("UPDATE search SET title = 'edited' WHERE rowid = 1; DELETE FROM search WHERE rowid = 2");
  await a.stop();
  await Promise.all([a.start(), b.start()]);
  await waitForValue([a, b], TITLES, "1 edited, 3 only on b");
});

test("writes without tokens, bulk writes and writes while Marmot is stopped replicate", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = await startPair(cluster, SEARCH);
  a.app.exec("INSERT INTO search VALUES ('?')");
  await waitForValue([b], TITLES, "1 printers, 2 scanners, 3 ?");
  a.app.exec("UPDATE search SET title = '!' WHERE rowid = 3");
  await waitForValue([b], TITLES, "1 printers, 2 scanners, 3 !");
  await a.stop();
  a.app.exec(
    "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000) INSERT INTO search SELECT 'bulk' FROM n",
  );
  assert.throws(() => cleanUp({ dbPath: a.path, force: false }), /would be lost \(search 3000\)/);
  await a.start();
  await waitForValue([b], "SELECT count(*) FROM search('bulk')", 3000);
  await b.stop();
  await cleanUp({ dbPath: b.path, force: false });
  assert.equal(b.value("SELECT count(*) FROM sqlite_schema WHERE name GLOB '*marmot*'"), 0);
  assert.equal(b.value("SELECT count(*) FROM search"), 3003);
});

test("rowids that stopped nodes generate differ, and cleanup removes their counter", async () => {
  await using cluster = await memoryCluster();
  const members = await startPair(cluster, SEARCH);
  await Promise.all(members.map((member) => member.stop()));
  const rowids = members.map(({ app }) =>
    app.prepare("WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500) INSERT INTO search SELECT i FROM n")
      .run().lastInsertRowid
  );
  await Promise.all(members.map((member) => member.start()));
  await waitForValue(members, "SELECT count(*) FROM search", 1002);
  await waitForValue(members, "SELECT group_concat(rowid) FROM search('500')", rowids.join());
  const [, b] = members;
  await b.stop();
  await cleanUp({ dbPath: b.path, force: true });
  assert.equal(b.value("SELECT count(*) FROM sqlite_schema WHERE sql LIKE '%AUTOINCREMENT%'"), 0);
});

for (const options of [{ usesLease: true }, { ids: "manual" }] as const) {
  test(`rowids are generated as on one file with ${JSON.stringify(options)}`, async () => {
    await using cluster = await memoryCluster();
    const [, b] = await startPair(cluster, SEARCH, options);
    b.app.exec("DELETE FROM search WHERE rowid = 2; INSERT INTO search VALUES ('again')");
    assert.equal(b.value(TITLES), "1 printers, 2 again");
  });
}

test("FTS5's settings follow a replicated schema, whether a migration or a later statement sets them", async () => {
  await using cluster = await startMigratingCluster(PAGES, [], { usesLease: false });
  const [a, b] = cluster.nodes;
  const indexes = ["search", "own", "external"];
  const preferColumn = (weights: string) =>
    indexes.map((index) => `INSERT INTO ${index}(${index}, rank) VALUES ('rank', 'bm25(${weights})');`).join("");
  const waitForRank = (weights: string) =>
    cluster.until(
      `every index ranks by ${weights}`,
      () =>
        cluster.nodes.every((node) =>
          node.column("SELECT 1 FROM sqlite_schema WHERE name = 'external'").length > 0 &&
          indexes.every((index) =>
            node.column(`SELECT rank = bm25(${index}, ${weights}) FROM ${index}('old')`)[0] === 1
          )
        ),
    );
  a.app.exec(`BEGIN; ${indexPages()} CREATE VIRTUAL TABLE own USING fts5(title); INSERT INTO own VALUES ('old');
    CREATE VIRTUAL TABLE external USING fts5(title, content=page, content_rowid=id);
    INSERT INTO external(external) VALUES ('rebuild'); ${preferColumn("5.0")} COMMIT`);
  await waitForRank("5.0");
  b.app.exec(preferColumn("9.0"));
  await waitForRank("9.0");
});

test("a job's transaction first logs the index rows that the node has not captured", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = await startPair(cluster, SEARCH);
  await a.stop();
  a.app.exec(`DELETE FROM search WHERE rowid = 1; UPDATE search SET title = 'edited';
    INSERT INTO search(rowid, title) VALUES (3, 'new')`);
  {
    using db = openDatabase(a.path);
    const request = { patterns: { include: [], exclude: [] }, rowidTables: false };
    writeInJob({ db, dbPath: a.path, folder: "", request, events: [] }, () => refillVirtualTables(db, () => true));
  }
  await a.start();
  await waitForValue([a, b], TITLES, "2 edited, 3 new");
});

test("a confirmation does not wait for a gap between the application's readers", async () => {
  await using pair = await corePair(SEARCH);
  const { db, engine } = pair.a.node;
  engine.configure({ virtualTables: "publish" });
  engine.install();
  const inCommitWindow = () => {
    throw new BusyError("the application is inside a transaction");
  };
  let isUrgent = false;
  const runtime = systemRuntime(createRecordingLog());
  const capture = new MirrorCapture({ db, engine, runtime, inCommitWindow, isUrgent: () => isUrgent });
  pair.a.run("INSERT INTO search VALUES ('new')");
  assert.notEqual(capture.catchUp(runtime.clock.now()), undefined);
  isUrgent = true;
  await waitUntil("the row is captured", () => Promise.resolve(capture.catchUp(runtime.clock.now()) === undefined));
  assert.deepEqual(pair.a.rows(`SELECT count(*) FROM ${engine.mapping.mirrors[0]!.rows.table.mirror}`), [[3]]);
});

const recreate = (definition: string) =>
  `BEGIN; CREATE VIRTUAL TABLE next USING fts5(${definition});
  INSERT INTO next(rowid, title) SELECT rowid, title FROM search;
  DROP TABLE search; ALTER TABLE next RENAME TO search; COMMIT`;

test("a replicated schema keeps the rows when a table is created or gets another tokenizer or column", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = await startPair(cluster, "CREATE TABLE t(id INTEGER PRIMARY KEY)", { schema: "replicated" });
  a.app.exec(SEARCH);
  await waitForValue([b], TITLES, "1 printers, 2 scanners");
  a.app.exec(recreate("title, tokenize=porter"));
  await waitForValue([a, b], "SELECT rowid FROM search('printer')", 1);
  b.app.exec(`${recreate("title, body")}; UPDATE search SET body = 'toner' WHERE rowid = 2`);
  await waitForValue([a, b], "SELECT rowid FROM search('toner')", 2);
  a.app.exec(`${recreate("title")}; INSERT INTO search VALUES ('reverted')`);
  await waitForValue([a, b], TITLES, "1 printers, 2 scanners, 3 reverted");
  await waitForValue([a, b], MIRRORS, 1);
});

test("with local schemas, a late migration keeps the edits of the node that migrated first", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = await startPair(cluster, SEARCH, { schema: "local" });
  a.app.exec(`${recreate("title, body")}; UPDATE search SET title = 'edited' WHERE rowid = 1`);
  await waitForValue([b], "SELECT sum(changes) FROM __marmot__parked", 2);
  b.app.exec(`INSERT INTO search(rowid, title) VALUES (3, 'late'); ${recreate("title, body")}`);
  await waitForValue([a, b], TITLES, "1 edited, 2 scanners, 3 late");
  b.app.exec("DROP TABLE search");
  await waitForValue([b], MIRRORS, 0);
  assert.equal(a.value("SELECT count(*) FROM search"), 3);
});

test("a migration can move an index to another module and rename a table", async () => {
  await using cluster = await memoryCluster();
  const members = await startPair(cluster, `${SEARCH.replace("fts5", "fts4")} CREATE TABLE t(id TEXT PRIMARY KEY)`);
  // A node that migrates before it has the cluster's first schema needs a resync, which this cluster cannot perform.
  await waitForValue(members, "SELECT count(*) FROM __marmot__node WHERE name = 'schema_agreed'", 1);
  for (const { app } of members) app.exec(`${recreate("title")}; ALTER TABLE t RENAME TO u`);
  members[0].app.exec("INSERT INTO search VALUES ('moved')");
  await waitForValue(members, TITLES, "1 printers, 2 scanners, 3 moved");
});

test("a trigger that only deletes from the index does not run again on other nodes", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = await startPair(
    cluster,
    `${SEARCH} CREATE TABLE page(id INTEGER PRIMARY KEY); INSERT INTO page VALUES (1), (2);
    CREATE TRIGGER unindex AFTER DELETE ON page BEGIN DELETE FROM search WHERE rowid = OLD.id; END`,
  );
  a.app.exec("DELETE FROM page; INSERT INTO page VALUES (1); INSERT INTO search(rowid, title) VALUES (1, 'printers')");
  await waitForValue([b], "SELECT count(*) FROM page", 1);
  await waitForValue([a, b], TITLES, "1 printers");
});

const PAGES = "CREATE TABLE page(id INTEGER PRIMARY KEY, title); INSERT INTO page VALUES (1, 'old'), (2, 'older');";
const indexPages = (module = "fts5") =>
  `CREATE VIRTUAL TABLE search USING ${module}(title); INSERT INTO search(rowid, title) SELECT * FROM page;
  CREATE TRIGGER added AFTER INSERT ON page BEGIN INSERT INTO search(rowid, title) VALUES (NEW.id, NEW.title); END;
  CREATE TRIGGER edited AFTER UPDATE ON page BEGIN UPDATE search SET title = NEW.title WHERE rowid = OLD.id; END;
  CREATE TRIGGER removed AFTER DELETE ON page BEGIN DELETE FROM search WHERE rowid = OLD.id; END;`;

for (const module of ["fts4", "fts5"]) {
  test(`an ${module} table that a migration, triggers and the application write is equal on all nodes`, async () => {
    await using cluster = await memoryCluster();
    const [a, b] = await startPair(cluster, PAGES, { triggeredTables: true, schema: "replicated" });
    a.app.exec(`BEGIN; ${indexPages(module)} INSERT INTO page VALUES (3, 'new');
      CREATE VIRTUAL TABLE external USING ${module}(title, content='page'); COMMIT`);
    await waitForValue([a, b], TITLES, "1 old, 2 older, 3 new");
    assert.equal(b.value("SELECT count(*) FROM external WHERE title MATCH 'old'"), 1);
    b.app.exec(
      `BEGIN; DELETE FROM page WHERE id = 2; UPDATE page SET title = 'edited'; INSERT INTO page VALUES (4, 'x');
      UPDATE search SET title = 'old' WHERE rowid IN (1, 4); COMMIT`,
    );
    await waitForValue([a], "SELECT max(id) FROM page", 4);
    await waitForValue([a, b], TITLES, "1 old, 3 edited, 4 old");
  });
}

test("triggers maintain their index on each node until one node asks to replicate it", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = await startPair(cluster, PAGES + indexPages());
  b.app.exec("INSERT INTO search(rowid, title) VALUES (9, 'local'); INSERT INTO page VALUES (3, 'new')");
  await waitForValue([a], TITLES, "1 old, 2 older, 3 new");
  assert.equal(a.value(MIRRORS), 0);
  await a.stop();
  await a.start({ virtualTables: true, triggeredTables: true });
  await waitForValue([a, b], TITLES, "1 old, 2 older, 3 new, 9 local");
});

const PLACES = `CREATE TABLE place(id INTEGER PRIMARY KEY, x);
  CREATE VIRTUAL TABLE box USING rtree(id, west, east); CREATE VIRTUAL TABLE words USING fts5(x);
  CREATE VIRTUAL TABLE terms USING fts4(x);
  CREATE TRIGGER listed AFTER INSERT ON place BEGIN INSERT INTO terms(docid, x) SELECT NEW.rowid, easting(NEW.x); END;
  CREATE TRIGGER unlisted AFTER DELETE ON place BEGIN DELETE FROM terms WHERE docid = OLD.id; END;
  CREATE TRIGGER boxed AFTER INSERT ON place WHEN easting(NEW.x) NOTNULL
    BEGIN INSERT OR REPLACE INTO box VALUES (NEW.id, NEW.x, NEW.x); END;
  CREATE TRIGGER named AFTER INSERT ON place BEGIN INSERT INTO words(rowid, x) VALUES (NEW.id, easting(NEW.x)); END;
  CREATE TRIGGER gone AFTER DELETE ON place
    BEGIN DELETE FROM box WHERE id = OLD.id; DELETE FROM words WHERE rowid = OLD.id; END;`;
const INDEXED_PLACES = `SELECT count(*) || ' ' || sum(west = place.x AND words.x = place.x AND terms.x = place.x)
  FROM place FULL JOIN box USING (id) FULL JOIN words ON words.rowid = place.id
  FULL JOIN terms ON docid = place.id`;

function insertPlaces({ app }: Pick<MemoryMember, "app">, first: number, count: number): void {
  app.function("easting", (x) => x);
  app.exec(
    `WITH n(i) AS (SELECT ${first} UNION ALL SELECT i + 1 FROM n LIMIT ${count}) INSERT INTO place(x) SELECT i FROM n`,
  );
}

test("only the indexes whose triggers need the application get a mirror, which releases parked rows", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = await startPair(cluster, PLACES + PAGES + indexPages(), { virtualTables: false });
  insertPlaces(a, 10, 3);
  await waitForValue([b], "SELECT count(*) > 0 FROM __marmot__parked", 1);
  await a.stop();
  await a.start({ virtualTables: true });
  await waitForValue([a, b], INDEXED_PLACES, "3 3");
  insertPlaces(b, 20, 2);
  b.app.exec("DELETE FROM place WHERE x = 10");
  await waitForValue([a, b], INDEXED_PLACES, "4 4");
  await waitForValue([a, b], MIRRORS, 3);
});

test("the rows of a mirrored index follow renumbered rows", async () => {
  await using cluster = await startMigratingCluster(PLACES, [], { usesLease: false, journal: "DELETE" });
  const [a, offline, stopped] = cluster.nodes;
  offline.setOffline(true);
  await stopped.stop();
  dropIdReserves(stopped.path);
  for (const [i, node] of [a, offline, stopped].entries()) insertPlaces(node, 1_000 * i, 300);
  offline.setOffline(false);
  await stopped.start();
  const isIndexed = () => cluster.nodes.every((node) => node.column(INDEXED_PLACES)[0] === "900 900");
  await cluster.until("every place has its own index rows", isIndexed);
  assert.ok(cluster.nodes.some(({ events }) => events.includes("rows_renumbered")));
});

test("the index of an excluded table stays local, and doctor names the filled indexes that can diverge", async () => {
  await using cluster = await memoryCluster();
  const a = cluster.add(`${PAGES} ${indexPages()} CREATE TABLE t(id INTEGER PRIMARY KEY, v);
    CREATE VIRTUAL TABLE bare USING fts5(v, content=''); CREATE VIRTUAL TABLE cleared USING fts5(v);
    CREATE VIRTUAL TABLE external USING fts5(v, content=t);
    CREATE TRIGGER fill AFTER INSERT ON t BEGIN DELETE FROM cleared; INSERT INTO cleared VALUES (NEW.v);
      INSERT INTO bare VALUES (NEW.v); INSERT INTO external(rowid, v) VALUES (NEW.id, NEW.v); END`);
  await a.start({ virtualTables: true, triggeredTables: true, exclude: ["page"] });
  assert.equal(a.value(MIRRORS), 0);
  using db = openDatabase(a.path);
  const { unreplicated_tables } = checkSchema(db, { include: [], exclude: ["page"], rowidTables: false }, []);
  assert.deepEqual(unreplicated_tables!.map(({ table }) => table), ["bare", "cleared"]);
});

test("a read-only replica undoes local writes, and a node that excludes the table keeps its own rows", async () => {
  await using cluster = await memoryCluster();
  const schema = `${SEARCH} CREATE TABLE t(id INTEGER PRIMARY KEY)`;
  const [a, replica, excluding] = [cluster.add(schema), cluster.add(schema), cluster.add(schema)];
  await a.start({ virtualTables: true });
  await replica.start({ readOnly: true });
  await excluding.start({ exclude: ["search"] });
  for (const { app } of [replica, excluding]) app.exec("DELETE FROM search WHERE rowid = 1");
  a.app.exec("INSERT INTO search VALUES ('new'); INSERT INTO t VALUES (1)");
  await waitForValue([a, replica], TITLES, "1 printers, 2 scanners, 3 new");
  await waitForValue([excluding], "SELECT count(*) FROM t", 1);
  assert.equal(excluding.value(TITLES), "2 scanners");
  assert.equal(excluding.value("SELECT count(*) FROM __marmot__parked"), 0);
});

test("doctor names the virtual tables that stay unreplicated, with the reason", async () => {
  await using cluster = await memoryCluster();
  const a = cluster.add(`${SEARCH} CREATE TABLE page(id TEXT PRIMARY KEY, body);
    CREATE VIRTUAL TABLE bare USING fts5(body, content=''); CREATE VIRTUAL TABLE custom USING fts5(body, tokenize=ascii);
    CREATE VIRTUAL TABLE filled USING fts5(body); CREATE VIRTUAL TABLE terms USING fts5vocab(search, row);
    CREATE VIRTUAL TABLE short USING fts5(body, cont='');
    CREATE TRIGGER fill AFTER INSERT ON page BEGIN INSERT INTO filled VALUES (NEW.body); END`);
  {
    using db = openDatabase(a.path);
    db.setDefensive?.(false);
    db.exec(`PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, 'ascii', 'jieba');
      INSERT INTO sqlite_schema VALUES ('table', 'vectors', 'vectors', 0, 'CREATE VIRTUAL TABLE vectors USING vec0(e)')`);
  }
  const examine = () => {
    using db = openDatabase(a.path);
    const { unreplicated_tables } = checkSchema(db, { include: [], exclude: [], rowidTables: false }, []);
    return unreplicated_tables!.map(({ table, detail }) => `${table}: ${detail}`).join("\n");
  };
  assert.match(examine(), /^search: .*--virtual-tables/m);
  await a.start({ virtualTables: true });
  assert.match(examine(), /^bare: .*without its own content.*\ncustom: .*jieba.*\nshort: .*\nvectors: .*vec0.*$/);
  assert.equal(a.value(MIRRORS), 1);
  assert.equal(readIdReport(a.path).find(({ table }) => table === "search")?.kind, "apart");
});
