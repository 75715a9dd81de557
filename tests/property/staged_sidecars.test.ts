/** Stages the losses that sidecar histories have found. Each test compares the nodes with one file that ran the same SQL. */
import assert from "node:assert/strict";
import type { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { listConflicts } from "../../src/node/admin/conflicts.ts";
import { setAlone } from "../../src/state/alone_marker.ts";
import { openApplication } from "../harness/in_process/migrating_cluster.ts";
import { Random } from "../harness/runner/random.ts";
import { NO_FAULTS } from "../harness/simulation/link.ts";
import { SidecarCluster } from "../harness/simulation/sidecar/cluster.ts";
import type { Sidecar } from "../harness/simulation/sidecar/node.ts";
import { restoreDisk, saveDisk } from "../harness/simulation/sidecar/old_disks.ts";
import { decideIfAsked } from "../harness/simulation/sidecar/operator.ts";
import { isReportedLimit } from "../harness/simulation/sidecar/reported_limits.ts";
import { drawScenario } from "../harness/simulation/sidecar/scenario.ts";
import { tempFolder } from "../harness/runner/tmp.ts";
import { migrateOnce } from "../harness/in_process/upgrading_cluster.ts";

const COLUMNS = "id INTEGER PRIMARY KEY, code TEXT UNIQUE, title, state";
const CREATE = `CREATE TABLE item(${COLUMNS}); INSERT INTO item(code) VALUES ('a'), ('b'), ('c'), ('d')`;
const REBUILD = `CREATE TABLE new(${COLUMNS}, label); INSERT INTO new SELECT *, upper(code) FROM item;
  DROP TABLE item; ALTER TABLE new RENAME TO item`;
const DROP_TITLE = `CREATE TABLE new(id INTEGER PRIMARY KEY, code TEXT UNIQUE, state);
  INSERT INTO new SELECT id, code, state FROM item; DROP TABLE item; ALTER TABLE new RENAME TO item`;
const SETTLE_MS = 10_000;

function readItems(db: DatabaseSync): unknown[] {
  const columns = db.prepare("SELECT name FROM pragma_table_info('item') WHERE name <> 'id'").all().map(({ name }) =>
    name
  );
  return db.prepare(`SELECT ${columns} FROM item ORDER BY code`).all();
}

/** Starts two sidecars with the table `item`, and kills the second. */
async function startPair(create = CREATE, { hasHistory = true, wal = true } = {}) {
  const [folder, random, lines] = [await tempFolder(), new Random(1), [] as string[]];
  const scenario = {
    ...drawScenario(random, []),
    nodes: 2,
    wal,
    hasHistory,
    defaultSchema: hasHistory ? undefined : "auto" as const,
    features: [],
    faults: NO_FAULTS,
  };
  const cluster = new SidecarCluster(random, scenario, folder.path, (line) => lines.push(line));
  const plain = openApplication(":memory:");
  await cluster.start();
  const [server, device] = cluster.nodes as [Sidecar, Sidecar];
  const migrate = ({ app }: Sidecar, sql: string) => [plain, app].forEach((db) => migrateOnce(db, sql, sql));
  if (hasHistory) migrate(server, create);
  else for (const db of [plain, server.app, device.app]) db.exec(create);
  await cluster.run(SETTLE_MS);
  device.alive!.kill();
  /** Lets the server publish first. */
  const recoverInOrder = async () => {
    for (const node of cluster.nodes) {
      node.recover();
      await cluster.run(SETTLE_MS);
    }
    assert.equal(await cluster.findAnyWork(cluster.nodes), undefined, lines.join("\n"));
  };
  return {
    server,
    device,
    lines,
    migrate,
    write: ({ app }: Sidecar, sql: string) => [plain, app].forEach((db) => db.exec(sql)),
    async assertRightAfterReturn() {
      await recoverInOrder();
      for (const { app } of cluster.nodes) assert.deepEqual(readItems(app), readItems(plain), lines.join("\n"));
    },
    /** Returns the values that a column has in the losing rows of the conflict log. */
    async listLosersAfterReturn(column: string) {
      await recoverInOrder();
      assert.deepEqual(readItems(device.app), readItems(server.app));
      return (await listConflicts(server.path, { table: "item" })).map(({ loser }) => loser.row?.[column]);
    },
    async [Symbol.asyncDispose]() {
      for (const closable of [plain, ...cluster.nodes]) closable.close();
      await folder[Symbol.asyncDispose]();
    },
  };
}

test("a rebuild does not extend pending updates to the columns that another node has changed", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  write(server, "UPDATE item SET state = 'sent'");
  write(device, "UPDATE item SET title = 'captured'");
  migrate(device, REBUILD);
  write(device, "UPDATE item SET title = 'uncaptured' WHERE code = 'a'");
  await pair.assertRightAfterReturn();
});

test("a row that the origin has deleted does not return from a node that repeats its rebuild", async () => {
  const withTextKey = (sql: string) => sql.replace(COLUMNS, "code TEXT NOT NULL PRIMARY KEY, title, state");
  await using pair = await startPair(withTextKey(CREATE));
  const { server, device, write, migrate } = pair;
  write(server, "DELETE FROM item WHERE code = 'a'");
  for (const node of [server, device]) migrate(node, withTextKey(REBUILD));
  write(device, "INSERT INTO item(code) VALUES ('e')");
  await pair.assertRightAfterReturn();
});

test("a row that reuses a deleted row's ID after a repeated rebuild inherits none of its values", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  write(device, "UPDATE item SET title = 'old' WHERE code = 'd'; DELETE FROM item WHERE code = 'd'");
  for (const node of [server, device]) migrate(node, REBUILD);
  write(device, "INSERT INTO item(code) VALUES ('e')");
  await pair.assertRightAfterReturn();
});

test("an old file keeps the writes since its start, although it reads its former messages before it resyncs", async () => {
  await using pair = await startPair();
  const { device, write, migrate } = pair;
  migrate(device, "ALTER TABLE item ADD COLUMN label; UPDATE item SET label = upper(code)");
  saveDisk(device);
  await pair.assertRightAfterReturn();
  restoreDisk(device, "old");
  device.start();
  while (!device.alive!.started) await device.world.run(1);
  write(device, "INSERT INTO item(code) VALUES ('e')");
  await pair.assertRightAfterReturn();
});

test("the ID that a repeated migration's row gives up deletes no row of another node", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  for (const node of [server, device]) migrate(node, "INSERT INTO item(code) VALUES ('seed')");
  await server.world.run(SETTLE_MS);
  const numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)";
  write(server, `${numbers} INSERT INTO item(code) SELECT i FROM n`);
  assert.ok(server.column("SELECT id FROM item").includes(device.column("SELECT max(id) FROM item")[0]));
  await pair.assertRightAfterReturn();
});

for (const directory of ["old", "current", "no"] as const) {
  test(`an old file with ${directory} data directory does not repeat its uncaptured inserts`, async () => {
    await using pair = await startPair();
    const { server, device, write, migrate } = pair;
    write(device, "UPDATE item SET title = 'pending'");
    migrate(device, REBUILD);
    write(device, "INSERT INTO item(code) VALUES ('e')");
    saveDisk(device);
    await pair.assertRightAfterReturn();
    write(server, "DELETE FROM item WHERE code = 'e'");
    await pair.assertRightAfterReturn();
    restoreDisk(device, directory);
    await pair.assertRightAfterReturn();
  });
}

test("an old file does not publish a rebuild's value over a later edit of a row whose update was in flight", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate, device: { world } } = pair;
  await pair.assertRightAfterReturn();
  const sent = world.stream.end;
  write(device, "UPDATE item SET title = 'sent' WHERE code = 'a'");
  device.alive!.fileChanged(false);
  while (world.stream.end === sent) await world.run(1);
  migrate(device, REBUILD);
  saveDisk(device);
  await pair.assertRightAfterReturn();
  write(server, "UPDATE item SET label = NULL WHERE code = 'a'");
  await pair.assertRightAfterReturn();
  restoreDisk(device, "old");
  await pair.assertRightAfterReturn();
});

const insertMany = (prefix: string) =>
  `WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 270) INSERT INTO item(code) SELECT '${prefix}' || i FROM n`;
const addColumn = (name: string) => `ALTER TABLE item ADD COLUMN ${name}; UPDATE item SET ${name} = upper(code)`;

/** Lets a node install its triggers, without a broker. */
async function startOffline(node: Sidecar) {
  node.isOffline = true;
  node.start();
  await node.world.run(SETTLE_MS);
}

for (const carrier of ["message", "image"]) {
  test(`deleting a row that was inserted without triggers spares the row with its ID in another node's ${carrier}`, async () => {
    await using pair = await startPair();
    const { server, device, write, migrate } = pair;
    for (const node of carrier === "image" ? [server, device] : [device]) {
      migrate(node, REBUILD.replace("upper(code)", "NULL"));
    }
    write(device, insertMany("device"));
    write(server, insertMany("server"));
    await startOffline(device);
    write(device, "DELETE FROM item WHERE code LIKE 'device%'");
    await pair.assertRightAfterReturn();
  });
}

test("on a node that is ahead, the values of a new column follow their renumbered rows", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  for (const node of [server, device]) migrate(node, addColumn("label"));
  write(device, insertMany("device"));
  migrate(device, addColumn("caption"));
  write(server, insertMany("server"));
  await pair.assertRightAfterReturn();
});

test("a node that is two migrations ahead does not take its backfill for an edit", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  const series = [`${addColumn("label")}; UPDATE item SET title = 'first' WHERE code = 'a'`, addColumn("caption")];
  for (const sql of series) {
    await server.world.run(SETTLE_MS);
    for (const node of [server, device]) migrate(node, sql);
  }
  write(server, "UPDATE item SET caption = 'edited' WHERE code = 'a'");
  migrate(device, "CREATE INDEX by_state ON item(state)");
  await pair.assertRightAfterReturn();
});

test("clearing a column that a repeated migration has just filled is logged", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  for (const node of [server, device]) migrate(node, addColumn("label"));
  write(device, "UPDATE item SET label = NULL WHERE code = 'b'");
  assert.deepEqual(await pair.listLosersAfterReturn("label"), [null]);
});

test("a repeated migration's row is kept once if the cluster has renamed a column since", async () => {
  await using pair = await startPair();
  const { server, device, migrate } = pair;
  for (const node of [server, device]) migrate(node, "INSERT INTO item(title) VALUES ('seed')");
  migrate(server, "ALTER TABLE item RENAME COLUMN title TO caption");
  await pair.assertRightAfterReturn();
});

test("inserts that differ only in a dropped column stay apart after a repeated migration, and its value is logged", async () => {
  await using pair = await startPair();
  const { server, device, migrate, write } = pair;
  for (const node of [server, device]) {
    migrate(node, "CREATE INDEX by_state ON item(state)");
    write(node, `INSERT INTO item(title) VALUES ('${node.name}')`);
  }
  migrate(server, DROP_TITLE);
  await pair.assertRightAfterReturn();
  assert.deepEqual(await pair.listLosersAfterReturn("title"), [device.name]);
});

test("an old file does not repeat the entries that its image has published", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  migrate(device, "ALTER TABLE item ADD COLUMN label");
  write(device, "INSERT INTO item(code) VALUES ('e')");
  saveDisk(device);
  await pair.assertRightAfterReturn();
  write(server, "DELETE FROM item WHERE code = 'e'");
  await pair.assertRightAfterReturn();
  restoreDisk(device, "current");
  await pair.assertRightAfterReturn();
});

test("a cleared value is logged if another node repeats a backfill of only some rows", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  for (const node of [server, device]) migrate(node, `${addColumn("label")} WHERE code < 'd'`);
  write(server, "UPDATE item SET label = NULL WHERE code = 'b'");
  assert.deepEqual(await pair.listLosersAfterReturn("label"), [null]);
});

test("an edit after a repeated data migration is logged if the image of an earlier one hides its start", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  // A UNIQUE index on a written table makes the image copy that table.
  const copying = "CREATE UNIQUE INDEX by_state ON item(state); UPDATE item SET state = code";
  for (const sql of [copying, "UPDATE item SET title = 'set' WHERE code = 'a'"]) {
    for (const node of [server, device]) migrate(node, sql);
    await server.world.run(SETTLE_MS);
  }
  write(device, "UPDATE item SET title = 'edited' WHERE code = 'a'");
  migrate(device, "CREATE INDEX by_title ON item(title)");
  assert.deepEqual(await pair.listLosersAfterReturn("title"), ["edited"]);
});

test("a pending update does not republish the row that has taken its row's UNIQUE value", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  write(device, "UPDATE item SET title = 'pending' WHERE code = 'a'");
  write(server, "UPDATE item SET code = 'z' WHERE code = 'a'; UPDATE item SET code = 'a' WHERE code = 'b'");
  await server.world.run(SETTLE_MS);
  migrate(server, addColumn("label"));
  await server.world.run(SETTLE_MS);
  write(server, "UPDATE item SET state = 'later' WHERE code = 'a'");
  await pair.assertRightAfterReturn();
});

test("a pending update does not keep a row that the origin of an image has replaced", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  write(device, "UPDATE item SET title = 'pending' WHERE code = 'a'");
  write(server, "REPLACE INTO item(code) VALUES ('a'); UPDATE item SET code = 'z' WHERE code = 'a'");
  migrate(server, "CREATE INDEX by_state ON item(state)");
  assert.deepEqual(await pair.listLosersAfterReturn("title"), ["pending"]);
});

for (const directory of ["old", "current", "no"] as const) {
  test(`an old file with ${directory} data directory does not renumber its published rows again`, async () => {
    await using pair = await startPair();
    const { server, device, write } = pair;
    await pair.assertRightAfterReturn();
    // The pause after one turn lets the server's row arrive before the next.
    write(device, insertMany("first"));
    device.alive!.fileChanged(false);
    await server.world.run(50);
    write(device, insertMany("second"));
    device.alive!.fileChanged(false);
    saveDisk(device);
    write(server, "INSERT INTO item(code) VALUES ('e')");
    server.alive!.fileChanged(false);
    await pair.assertRightAfterReturn();
    assert.equal(device.column("SELECT 1 FROM __marmot__renumbered").length, 1);
    restoreDisk(device, directory);
    await pair.assertRightAfterReturn();
  });
}

for (const directory of ["old", "current", "no"] as const) {
  test(`an old file with ${directory} data directory does not repeat an insert that its own image has deleted`, async () => {
    await using pair = await startPair();
    const { device, write, migrate } = pair;
    write(device, "INSERT INTO item(code) VALUES ('e')");
    saveDisk(device);
    migrate(device, "CREATE INDEX by_state ON item(state)");
    write(device, "DELETE FROM item WHERE code = 'e'");
    await pair.assertRightAfterReturn();
    restoreDisk(device, directory);
    await pair.assertRightAfterReturn();
  });
}

test("an update is logged if the origin of a rebuild has deleted its row without triggers", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  write(server, "UPDATE item SET title = 'unseen' WHERE code = 'a'");
  migrate(device, REBUILD);
  write(device, "DELETE FROM item WHERE code = 'a'");
  assert.deepEqual(await pair.listLosersAfterReturn("title"), ["unseen"]);
});

for (const [form, shared] of [["patch", "CREATE INDEX by_state ON item(state)"], ["copy", REBUILD]] as const) {
  test(`the values of an image's ${form} are logged if a further migration has dropped their column`, async () => {
    await using pair = await startPair();
    const { server, device, write, migrate } = pair;
    write(server, "UPDATE item SET title = 'updated' WHERE code = 'a'; INSERT INTO item(title) VALUES ('inserted')");
    for (const node of [server, device]) migrate(node, shared);
    migrate(device, DROP_TITLE);
    const losers = await pair.listLosersAfterReturn("title");
    assert.deepEqual(losers.filter((title) => title !== undefined).sort(), ["inserted", "updated"]);
  });
}

test("an old file does not repeat an insert that it has published after another node's rebuild", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  write(device, "INSERT INTO item(title) VALUES ('of the device')");
  for (const node of [server, device]) migrate(node, REBUILD);
  saveDisk(device);
  await pair.assertRightAfterReturn();
  write(server, "DELETE FROM item WHERE title = 'of the device'");
  await pair.assertRightAfterReturn();
  restoreDisk(device, "old");
  await pair.assertRightAfterReturn();
});

test("a pending update stands if a repeated migration renames its column and edits another row", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  write(device, "UPDATE item SET title = 'pending' WHERE code = 'a'");
  const sql = `ALTER TABLE item RENAME COLUMN title TO heading; ALTER TABLE item ADD COLUMN label;
    UPDATE item SET label = upper(code); UPDATE item SET heading = 'edited' WHERE code = 'b'`;
  for (const node of [server, device]) migrate(node, sql);
  await pair.assertRightAfterReturn();
});

test("a device reports the split if only the broker was restored, and its stream has expired up to the cursor", async () => {
  await using pair = await startPair();
  const { server, device, write, server: { world, world: { broker, stream } } } = pair;
  stream.clock = () => Math.trunc(world.time.now);
  server.disconnect();
  const restore = broker.backUp();
  write(device, "UPDATE item SET title = 'lost'");
  device.recover();
  await world.run(SETTLE_MS);
  device.alive!.kill();
  restore();
  write(server, "UPDATE item SET state = 'newer'");
  server.recover();
  await world.run(SETTLE_MS);
  assert.deepEqual(device.column("SELECT cursor FROM __marmot__cursors"), [stream.end]);
  stream.purge(stream.messages.length);
  device.recover();
  await world.run(3 * SETTLE_MS);
  assert.ok(server.alive!.running.status().problems?.some(({ code }) => code === "cluster_split"));
  assert.deepEqual(device.column("SELECT DISTINCT title FROM item"), ["lost"]);
});

test("a node restarts a truncated stream in one attempt although its reads often find the database locked", async () => {
  await using pair = await startPair(CREATE, { wal: false });
  const { server, write, lines, server: { world, world: { broker, stream } } } = pair;
  stream.clock = () => Math.trunc(world.time.now);
  const restore = broker.backUp();
  write(server, "UPDATE item SET title = 'lost'");
  await world.run(SETTLE_MS);
  server.disconnect();
  restore();
  server.recover();
  server.alive!.busyReadShare = 0.05;
  await world.run(12 * SETTLE_MS);
  assert.deepEqual(lines.filter((line) => line.includes("not yet possible")), []);
  await pair.assertRightAfterReturn();
});

test("an old file does not publish the writes that a decision has discarded since", async () => {
  await using pair = await startPair();
  const { server, device, write, server: { world } } = pair;
  device.app.exec("UPDATE item SET title = 'discarded'");
  saveDisk(device);
  write(server, "ALTER TABLE item ADD COLUMN label TEXT");
  device.app.exec("ALTER TABLE item ADD COLUMN label INTEGER");
  world.hasManualDdl = true;
  await world.run(SETTLE_MS);
  device.recover();
  await world.run(SETTLE_MS);
  await decideIfAsked(world);
  await pair.assertRightAfterReturn();
  restoreDisk(device, "current");
  await pair.assertRightAfterReturn();
});

test("an old file is still known to be old after a restart before its resync", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  await pair.assertRightAfterReturn();
  migrate(device, "ALTER TABLE item ADD COLUMN label");
  write(device, "INSERT INTO item(code) VALUES ('e')");
  saveDisk(device);
  await pair.assertRightAfterReturn();
  write(server, "DELETE FROM item WHERE code = 'e'");
  await pair.assertRightAfterReturn();
  restoreDisk(device, "current");
  device.disconnect();
  device.start();
  await server.world.run(SETTLE_MS);
  device.alive!.kill();
  await pair.assertRightAfterReturn();
});

test("an old file applies its own image and keeps its writes if its only peer has been forgotten", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate, server: { world } } = pair;
  saveDisk(device);
  migrate(device, REBUILD);
  await pair.assertRightAfterReturn();
  server.alive!.kill();
  restoreDisk(device, "old");
  setAlone(`${device.path}-marmot`, true);
  write(device, "UPDATE item SET title = 'new' WHERE code = 'a'");
  device.recover();
  await world.run(6 * SETTLE_MS);
  assert.deepEqual(device.column("SELECT label || title FROM item WHERE code = 'a'"), ["Anew"]);
});

test("a column that returns to a node that is a release ahead is reported", async () => {
  await using pair = await startPair(CREATE, { hasHistory: false });
  const { server, device, migrate } = pair;
  for (const node of [server, device]) migrate(node, REBUILD);
  migrate(
    device,
    `CREATE TABLE new(${COLUMNS}, other); INSERT INTO new SELECT id, code, title, state, 1 FROM item;
    DROP TABLE item; ALTER TABLE new RENAME TO item`,
  );
  await pair.listLosersAfterReturn("label");
  const columns = device.column("SELECT name FROM pragma_table_info('item')");
  const difference = `wrong schema: n2 has item(${columns})`;
  assert.ok(isReportedLimit(difference, device.world.ledger.reports), difference);
  assert.ok(!isReportedLimit(difference, []));
});

test("an old file that reuses the ID of an orphan's parent reports it", async () => {
  await using pair = await startPair(`${CREATE}; CREATE TABLE note(id INTEGER PRIMARY KEY, item REFERENCES item)`);
  const { server, device, write, migrate } = pair;
  saveDisk(device);
  write(device, "INSERT INTO item(code) VALUES ('e'); INSERT INTO note(item) VALUES (last_insert_rowid())");
  migrate(server, "ALTER TABLE item ADD COLUMN label; UPDATE item SET label = 1 WHERE code = 'a'");
  await pair.assertRightAfterReturn();
  write(server, "PRAGMA foreign_keys = OFF; DELETE FROM item WHERE code = 'e'");
  await pair.assertRightAfterReturn();
  restoreDisk(device, "current");
  device.start();
  while (!device.alive!.started) await device.world.run(1);
  write(device, "INSERT INTO item(code) VALUES ('f')");
  await pair.assertRightAfterReturn();
  const reports = device.world.ledger.reports.filter(({ code }) => code === "orphans_adopted");
  const [reused] = server.column("SELECT id FROM item WHERE code = 'f'");
  assert.deepEqual(reports.map(({ table, values }) => [table, values]), [["note", String(reused)]]);
});

for (const isPublished of [true, false]) {
  const outcome = isPublished ? "reports a change that it has not read back" : "logs the conflict of an unsent change";
  test(`a node that resyncs ${outcome}`, async () => {
    await using pair = await startPair();
    const { server, device, device: { world }, write } = pair;
    write(device, "UPDATE item SET title = 'read back'");
    await pair.assertRightAfterReturn();
    // Without its subscription, the device publishes but receives nothing.
    if (isPublished) device.alive!.link!["subscriptions"].forEach((subscription) => subscription.cutOff());
    else device.disconnect();
    write(server, "UPDATE item SET title = 'server' WHERE code = 'a'");
    await world.run(SETTLE_MS);
    write(device, "UPDATE item SET title = 'device' WHERE code = 'a'");
    await world.run(SETTLE_MS);
    device.disconnect();
    world.stream.purge(Infinity);

    assert.deepEqual(await pair.listLosersAfterReturn("title"), isPublished ? [] : ["server"]);
    assert.deepEqual(server.column("SELECT title FROM item WHERE code = 'a'"), ["device"]);
    const { reports } = world.ledger;
    assert.ok(reports.some(({ code }) => code === "resync_completed"));
    const unchecked = reports.filter(({ code }) => code === "conflicts_unchecked");
    assert.deepEqual(unchecked.map(({ tables }) => tables), isPublished ? ["item"] : []);
    assert.equal(isReportedLimit("lost silently: title = server of item a, from n1", reports), isPublished);
    assert.ok(!isReportedLimit("lost silently: text = server of post a, from n1", reports));
  });
}

test("a resync during a migration leaves the cluster's children with their parents", async () => {
  await using pair = await startPair(`${CREATE}; CREATE TABLE part(code TEXT PRIMARY KEY, item REFERENCES item)`);
  const { server, device, write, migrate, server: { world, world: { stream } } } = pair;
  write(device, insertMany("device"));
  migrate(device, "ALTER TABLE part ADD COLUMN label");
  write(server, `${insertMany("server")}; INSERT INTO part(code, item) SELECT code, id FROM item`);
  await world.run(SETTLE_MS);
  stream.purge(stream.messages.length);
  await pair.assertRightAfterReturn();
  for (const node of world.nodes) {
    assert.deepEqual(node.column("SELECT count(*) FROM part JOIN item ON id = item AND part.code = item.code"), [274]);
  }
});

test("an insert that displaces a row of an image is still renumbered for a later row", async () => {
  await using pair = await startPair();
  const { server, device, write, migrate } = pair;
  write(device, `${insertMany("device")}; INSERT OR REPLACE INTO item(code, title) VALUES ('a', 'new')`);
  migrate(server, REBUILD.replace("upper(code)", "NULL"));
  await server.world.run(SETTLE_MS);
  write(server, `${insertMany("first")}; ${insertMany("second")}`);
  assert.ok(server.column("SELECT id FROM item").includes(device.column("SELECT max(id) FROM item")[0]));
  await pair.assertRightAfterReturn();
});
