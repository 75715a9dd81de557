/** Tests that a device keeps pending what the full members would not accept, and that each remedy delivers it. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { findHeldChanges } from "../../../src/core/problems.ts";
import type { NodeOptions } from "../../../src/node/node.ts";
import { MEMBER_RULES_KEY } from "../../../src/replication/apply/member_rules.ts";
import { SCHEMA_SETTING_KEY } from "../../../src/schema/cluster_schema.ts";
import { DiskCluster, type Machine } from "../../harness/in_process/disk_cluster.ts";

const SCHEMA = `CREATE TABLE price(item TEXT PRIMARY KEY, amount INTEGER);
  CREATE TABLE sale(id INTEGER PRIMARY KEY AUTOINCREMENT, item TEXT)`;
const HISTORY = "CREATE TABLE schema_migrations(version TEXT PRIMARY KEY)";
const TO_CENTS = "UPDATE price SET amount = amount * 100";
const ADD_TIP = "ALTER TABLE sale ADD COLUMN tip INTEGER";
const REBUILD = `CREATE TABLE new__sale(id INTEGER PRIMARY KEY AUTOINCREMENT, item TEXT, tip INTEGER NOT NULL);
  INSERT INTO new__sale SELECT id, item, 0 FROM sale; DROP TABLE sale; ALTER TABLE new__sale RENAME TO sale`;
const ROWS = "SELECT item, amount FROM price UNION ALL SELECT item, tip FROM sale ORDER BY 1";
const LARGE_ID = 1_800_000_000_000_000_000n;

const migration = (version: number, ...statements: string[]) =>
  `BEGIN; ${statements.join(";")}; INSERT INTO schema_migrations VALUES ('${version}'); COMMIT`;

/** Starts full members and a device, which all have the price of tea. */
async function setUp(defaultSchema: NodeOptions["defaultSchema"], schema = `${SCHEMA}; ${HISTORY}`, members = 1) {
  await using stack = new AsyncDisposableStack();
  const cluster = stack.use(await DiskCluster.create(schema));
  for (let i = 0; i < members; i++) await cluster.add({ defaultSchema });
  const server = cluster.machines[0]!;
  await cluster.waitFor(async () => (await MEMBER_RULES_KEY.get(cluster.registry)).members.length, members);
  const role = cluster.deviceOptions;
  const device = await cluster.add(role);
  if (defaultSchema === "images" || defaultSchema === "replicated") {
    const query = "SELECT 1 FROM __marmot__node WHERE name = 'schema_agreed'";
    await cluster.waitFor(() => cluster.machines.every((machine) => machine.read(query).length > 0), true);
  }
  await device.publish("INSERT INTO price VALUES ('tea', 2)");
  await cluster.expectRows("SELECT * FROM price", ["tea 2"]);
  const readReason = () => findHeldChanges(device.node!.problems.active)?.reason;
  return Object.assign(stack.move(), {
    cluster,
    server,
    device,
    role,
    /** Waits for the fault, and then for a row of the server, which shows that the device has had time to publish. */
    async expectHeld(reason: RegExp) {
      await cluster.waitFor(() => reason.test(readReason() ?? ""), true);
      await server.publish("INSERT INTO price VALUES ('probe', 0)");
      await cluster.waitFor(() => device.read("SELECT amount FROM price WHERE item = 'probe'"), ["0"]);
      await server.publish("DELETE FROM price WHERE item = 'probe'");
      await cluster.waitFor(() => device.read("SELECT amount FROM price WHERE item = 'probe'"), []);
      await cluster.waitFor(() => reason.test(readReason() ?? ""), true);
    },
    async expectDelivered(sql: string, rows: readonly string[]) {
      await cluster.expectRows(sql, rows);
      await cluster.waitFor(readReason, undefined);
      await device.node!.settled(AbortSignal.timeout(30_000));
      await cluster.expectRows(sql, rows);
    },
  });
}

const hasSetAside = (machine: Machine) => machine.findEvent("device_rows_set_aside") !== undefined;

for (const setting of ["images", "replicated", "local", "auto"] as const) {
  for (const [kind, change] of [["adds a column", ADD_TIP], ["rebuilds a table", REBUILD]] as const) {
    test(`a device that ${kind} first waits for the server, with the schema setting ${setting}`, async () => {
      await using scene = await setUp(setting, setting === "auto" ? SCHEMA : undefined);
      const { server, device } = scene;
      const upgrade = migration(2, ...setting === "auto" ? [HISTORY] : [], change, TO_CENTS);
      device.write(upgrade);
      await scene.expectHeld(setting === "auto" ? /the migration history/ : /the migration history, table sale/);
      device.write("INSERT INTO sale(item, tip) VALUES ('cake', 5)");
      await scene.expectHeld(/Run the same migration/);
      assert.deepEqual(server.read("SELECT * FROM price UNION ALL SELECT item, 0 FROM sale"), ["tea 2"]);
      server.write(upgrade);
      await scene.expectDelivered("SELECT item FROM sale", ["cake"]);
      await scene.expectDelivered(ROWS, ["cake 5", "tea 200"]);
      assert.equal(hasSetAside(server), false);
    });
  }
}

test("a device's first migration waits for the image of a member that has ended the setting auto", async () => {
  await using scene = await setUp("auto", SCHEMA);
  const { cluster, server, device, role } = scene;
  await server.stop();
  await device.stop();
  // The member announces this about a second before its image.
  await MEMBER_RULES_KEY.update(cluster.registry, (rules) => {
    return { ...rules, members: rules.members.map((member) => ({ ...member, schema: undefined })) };
  });
  const upgrade = migration(1, HISTORY, TO_CENTS, "INSERT INTO sale(item) VALUES ('seed')");
  device.write(upgrade);
  await device.start(role);
  await cluster.waitFor(() => findHeldChanges(device.node!.problems.active) !== undefined, true);
  await device.stop();

  // The device now finds the new setting before the image.
  await server.start();
  server.write(upgrade);
  await cluster.waitFor(() => SCHEMA_SETTING_KEY.get(cluster.registry), "images");
  device.write("INSERT INTO sale(item) VALUES ('cake')");
  await device.start(role);
  await scene.expectDelivered("SELECT item FROM sale ORDER BY 1", ["cake", "seed"]);
  await scene.expectDelivered("SELECT * FROM price", ["tea 200"]);
  await cluster.waitFor(() => device.read("SELECT value FROM __marmot__node WHERE name = 'schema setting'"), [
    "images",
  ]);
});

test("a conversion without a schema change waits too, also across a restart", async () => {
  await using scene = await setUp("images");
  const { server, device, role } = scene;
  await device.stop();
  device.write(`BEGIN; ${TO_CENTS}; PRAGMA user_version = 1; COMMIT; INSERT INTO price VALUES ('bun', 300)`);
  await device.start(role);
  await scene.expectHeld(/the migration history\./);
  server.write(`BEGIN; ${TO_CENTS}; PRAGMA user_version = 1; COMMIT`);
  await scene.expectDelivered("SELECT * FROM price ORDER BY 1", ["bun 300", "tea 200"]);
});

for (const isExpired of [false, true]) {
  test(`a device that is two migrations ahead keeps its rows ${isExpired ? "in a resync" : "in an image"}`, async () => {
    await using scene = await setUp("images");
    const { cluster, server, device, role } = scene;
    const [first, second] = [migration(2, TO_CENTS), migration(3, ADD_TIP, "UPDATE price SET amount = amount + 1")];
    device.write(`${first}; ${second}; INSERT INTO sale(item, tip) VALUES ('cake', 5)`);
    await scene.expectHeld(/the migration history/);
    await device.stop();
    await server.publish(first);
    await server.publish("INSERT INTO sale(item) VALUES ('jam')");
    if (isExpired) cluster.expireHistory();
    await device.start(role);
    await cluster.waitFor(() => device.read("SELECT item FROM sale ORDER BY 1"), ["cake", "jam"]);
    await scene.expectHeld(/the migration history/);
    assert.deepEqual(server.read("SELECT * FROM price"), ["tea 200"]);
    server.write(second);
    await scene.expectDelivered("SELECT item FROM sale ORDER BY 1", ["cake", "jam"]);
    await scene.expectDelivered(ROWS, ["cake 5", "jam ", "tea 201"]);
    assert.equal(device.findEvent("resync_completed") !== undefined, isExpired);
  });
}

const CACHE = "CREATE TABLE cache(name TEXT PRIMARY KEY)";
const PRICES = "SELECT * FROM price ORDER BY 1";

for (const setting of ["images", "local", "auto"] as const) {
  const schema = setting === "auto" ? SCHEMA : undefined;

  test(`a device's own table holds only its own rows, until it is excluded, with the setting ${setting}`, async () => {
    await using scene = await setUp(setting, schema);
    const { cluster, server, device, role } = scene;
    device.write(`${CACHE}; CREATE INDEX own ON price(amount); INSERT INTO cache VALUES ('kept')`);
    await scene.expectHeld(/lacks table cache\./);
    device.write("INSERT INTO price VALUES ('bun', 7)");
    await cluster.waitFor(() => server.read(PRICES), ["bun 7", "tea 2"]);
    server.write(setting === "auto" ? TO_CENTS : migration(2, TO_CENTS));
    await cluster.expectRows(PRICES, ["bun 700", "tea 200"]);
    assert.equal(hasSetAside(server), false);
    await device.stop();
    await device.start({ ...role, exclude: ["cache"] });
    await scene.expectDelivered(PRICES, ["bun 700", "tea 200"]);
    assert.deepEqual(device.read("SELECT * FROM cache"), ["kept"]);
  });

  for (const isExpired of [false, true]) {
    const when = `${isExpired ? "after a resync, " : ""}with the setting ${setting}`;
    test(`the rows of a device's new table arrive once the server has it, ${when}`, async () => {
      await using scene = await setUp(setting, schema);
      const { cluster, server, device, role } = scene;
      device.write(`${CACHE}; INSERT INTO cache VALUES ('kept')`);
      await scene.expectHeld(/lacks table cache\./);
      await device.stop();
      await server.publish(setting === "images" ? migration(2, TO_CENTS) : TO_CENTS);
      await server.publish("INSERT INTO sale(item) VALUES ('jam')");
      if (isExpired) cluster.expireHistory();
      await device.start(role);
      // With local schemas, a resync needs the same tables on both nodes.
      if (setting === "images") await cluster.waitFor(() => device.read("SELECT item FROM sale"), ["jam"]);
      server.write(CACHE);
      await cluster.waitFor(() => server.read("SELECT * FROM cache"), ["kept"]);
      await scene.expectDelivered("SELECT * FROM price UNION ALL SELECT item, 0 FROM sale", ["tea 200", "jam 0"]);
      assert.equal(hasSetAside(server), false);
    });
  }

  test(`a first user_version that changes no row holds nothing, with the setting ${setting}`, async () => {
    await using scene = await setUp(setting, schema);
    const { cluster, server, device, role } = scene;
    await device.node!.settled(AbortSignal.timeout(30_000));
    device.write("BEGIN; PRAGMA user_version = 3; INSERT INTO sale(item) VALUES ('cake'); COMMIT");
    await cluster.waitFor(() => device.read("SELECT value FROM __marmot__node WHERE name = 'ignored user_version'"), [
      "3",
    ]);
    await device.stop();
    device.write("INSERT INTO price VALUES ('bun', 7); UPDATE price SET amount = 6 WHERE item = 'tea'");
    await device.start(role);
    await scene.expectDelivered(PRICES, ["bun 7", "tea 6"]);
    server.write(setting === "auto" ? TO_CENTS : migration(2, TO_CENTS));
    await scene.expectDelivered(PRICES, ["bun 700", "tea 600"]);
    server.write("PRAGMA user_version = 3");
    device.write("INSERT INTO price VALUES ('jam', 100)");
    await scene.expectDelivered(PRICES, ["bun 700", "jam 100", "tea 600"]);
  });
}

test("with local schemas, a held conversion yields to the server's edit, and a held edit does not", async () => {
  await using scene = await setUp("local");
  const { cluster, server, device } = scene;
  await server.publish("INSERT INTO price VALUES ('bun', 4), ('jam', 3), ('oil', 0)");
  await cluster.expectRows(PRICES, ["bun 4", "jam 3", "oil 0", "tea 2"]);
  const upgrade = migration(2, ADD_TIP, `${TO_CENTS} WHERE amount > 0`);
  device.write(`${upgrade}; UPDATE price SET amount = 250 WHERE item = 'tea'`);
  await scene.expectHeld(/the migration history/);
  await server.publish("UPDATE price SET amount = 5 WHERE item = 'bun'");
  await cluster.waitFor(() => device.read(PRICES), ["bun 5", "jam 300", "oil 0", "tea 250"]);
  device.write("UPDATE price SET amount = 900 WHERE item = 'oil'");
  await server.publish("UPDATE price SET amount = 8 WHERE item = 'oil'");
  server.write(upgrade);
  await scene.expectDelivered(PRICES, ["bun 500", "jam 300", "oil 900", "tea 250"]);
});

test("with local schemas, a device waits for every full member, and publishes if it is behind them", async () => {
  await using scene = await setUp("local", `${SCHEMA}; ${HISTORY}; INSERT INTO schema_migrations VALUES ('1')`, 2);
  const { cluster: { machines: [first, second] }, cluster, device } = scene;
  device.write(`${ADD_TIP}; INSERT INTO sale(item, tip) VALUES ('cake', 5)`);
  first!.write(ADD_TIP);
  await scene.expectHeld(/disk1.* lacks its changes to table sale/);
  second!.write(ADD_TIP);
  await scene.expectDelivered(ROWS, ["cake 5", "tea 2"]);

  // Some tools replace the only row of their history.
  for (const member of [first!, second!]) {
    member.write("BEGIN; ALTER TABLE sale ADD COLUMN note; UPDATE schema_migrations SET version = '2'; COMMIT");
  }
  const countMigrated = async () =>
    (await MEMBER_RULES_KEY.get(cluster.registry)).members.filter(({ schema }) => schema!.migrations[0]!.includes("2"));
  await cluster.waitFor(async () => (await countMigrated()).length, 2);
  device.write("INSERT INTO sale(item, tip) VALUES ('jam', 1)");
  await scene.expectDelivered(ROWS, ["cake 5", "jam 1", "tea 2"]);
  assert.deepEqual(cluster.machines.filter(hasSetAside), []);
});

test("rows with very large IDs survive a resync, and arrive once a full member has used such an ID", async () => {
  await using scene = await setUp("images");
  const { cluster, server, device, role } = scene;
  device.write(`INSERT INTO sale VALUES (${LARGE_ID}, 'cake'); INSERT INTO sale(item) VALUES ('jam')`);
  await scene.expectHeld(/sale has rows whose IDs are too large/);
  await device.stop();
  await server.publish("INSERT INTO sale(item) VALUES ('bun')");
  cluster.expireHistory();
  await device.start(role);
  await cluster.waitFor(() => device.read("SELECT item FROM sale ORDER BY 1"), ["bun", "cake", "jam"]);
  await scene.expectHeld(/too large/);
  server.write(`INSERT INTO sale VALUES (${LARGE_ID / 2n}, 'any'); DELETE FROM sale WHERE item = 'any'`);
  await scene.expectDelivered("SELECT item FROM sale ORDER BY 1", ["bun", "cake", "jam"]);
  assert.equal(hasSetAside(server), false);
});

test("a very large ID does not wait for a full member that excludes its table", async () => {
  await using scene = await setUp("images");
  const { cluster, server, device } = scene;
  await cluster.add({ exclude: ["sale"] });
  await cluster.waitFor(async () => (await MEMBER_RULES_KEY.get(cluster.registry)).members.length, 2);
  await server.publish(`INSERT INTO sale VALUES (${LARGE_ID}, 'bun')`);
  device.write(`INSERT INTO sale VALUES (${LARGE_ID + 1n}, 'cake')`);
  await cluster.waitFor(() => server.read("SELECT item FROM sale ORDER BY 1"), ["bun", "cake"]);
});

test("giving a row a smaller ID delivers it, and the writes behind it", async () => {
  await using scene = await setUp("images");
  scene.device.write(`INSERT INTO sale VALUES (${LARGE_ID}, 'cake'); UPDATE price SET amount = 3`);
  await scene.expectHeld(/too large/);
  scene.device.write("UPDATE sale SET id = 7");
  await scene.expectDelivered("SELECT id, item FROM sale UNION ALL SELECT * FROM price", ["7 cake", "tea 3"]);
});
