/** Tests that an update of a UNIQUE column keeps the concurrent changes of the row's other columns. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { readConflicts } from "../../../../src/sqlite/metadata/conflicts.ts";
import { toDisplayValue } from "../../../../src/wire/change.ts";
import { sweepBlobs, writeBlob } from "../../../harness/applications/streaming.ts";
import { settle } from "../../../harness/in_process/core_node.ts";
import { Random } from "../../../harness/runner/random.ts";
import { forEachSeed } from "../../../harness/runner/seeds.ts";
import { resync, startSumming } from "../../../harness/in_process/summing.ts";

const SCHEMA =
  `CREATE TABLE users(id INTEGER PRIMARY KEY, email UNIQUE, name UNIQUE, password, lo, hi, CHECK (lo <= hi));
  INSERT INTO users VALUES (1, 'e', 'n', 'p', 0, 9)`;
const USERS = "SELECT * FROM users ORDER BY id";
const CONFLICTS = "SELECT kind FROM __marmot__conflicts";
const update = (assignments: string) => `UPDATE users SET ${assignments} WHERE id = 1;`;

type Cluster = Awaited<ReturnType<typeof startSumming>>;

/** In each, the write of a precedes that of b in the stream. */
const MEETINGS: Record<string, (cluster: Cluster) => void | Promise<void>> = {
  "both are in flight": ({ a, b }) => {
    for (const { node } of [a, b]) node.publish(0);
  },
  "one node was away": async ({ a, b, exchange }) => {
    await exchange([a]);
    b.restart();
  },
  "one node resyncs": async ({ a, b, exchange }) => {
    await exchange([a]);
    resync(b, a);
  },
};

const WRITES = {
  "an email keeps an earlier password": [update("password = 'a'"), update("email = 'b'"), ["b", "n", "a", 0, 9], 0],
  "a password keeps an earlier email": [update("email = 'a'"), update("password = 'b'"), ["a", "n", "b", 0, 9], 0],
  "two UNIQUE columns conflict alone": [update("name = 'a', lo = 1"), update("email = 'b'"), ["b", "n", "p", 1, 9], 1],
  "a value that was changed back stays": [
    update("password = 'a'") + update("password = 'p', lo = 1"),
    update("email = 'b'"),
    ["b", "n", "p", 1, 9],
    0,
  ],
  "two emails conflict alone": [update("email = 'a', password = 'a'"), update("email = 'b'"), ["b", "n", "a", 0, 9], 1],
  "the columns of a CHECK come from one node": [
    update("lo = 8, password = 'a'"),
    update("email = 'b', hi = 2"),
    ["b", "n", "a", 0, 2],
    1,
  ],
} as const;

for (const [behavior, [onA, onB, row, conflicts]] of Object.entries(WRITES)) {
  for (const [situation, meet] of Object.entries(MEETINGS)) {
    test(`${behavior} if ${situation}`, async () => {
      await using cluster = await startSumming(SCHEMA);
      cluster.a.run(onA);
      cluster.b.run(onB);
      await meet(cluster);
      await cluster.settle();
      for (const member of cluster.members) assert.deepEqual(member.rows(USERS), [[1, ...row]]);
      assert.equal(cluster.b.rows(CONFLICTS).length, conflicts);
    });
  }
}

const FILES = `CREATE TABLE file(id INTEGER PRIMARY KEY, name UNIQUE, path UNIQUE, data BLOB);
  INSERT INTO file VALUES (1, 'n', 'p', CAST('old' AS BLOB))`;
const FILE = "SELECT name, CAST(data AS TEXT) FROM file";

const BLOB_WRITES = {
  "survives a whole row that has the old contents": ["UPDATE file SET path = 'a'", "new", "old"],
  "is logged if another update replaces it": ["UPDATE file SET data = CAST('other' AS BLOB)", "other", "new"],
} as const;

for (const [behavior, [onA, winner, loser]] of Object.entries(BLOB_WRITES)) {
  test(`a blob that was overwritten in place before a UNIQUE update ${behavior}`, async () => {
    await using cluster = await startSumming(FILES);
    const { a, b } = cluster;
    a.run(onA);
    writeBlob(b.app, 1, 0, "new");
    b.run("UPDATE file SET name = 'b'");
    await cluster.exchange([a]);
    await cluster.settle();
    for (const member of [a, b]) assert.deepEqual(member.rows(FILE), [["b", winner]]);
    const losers = readConflicts(b.node.db, {}).map((conflict) => conflict.loser!.changes[0]!.values[3] as Uint8Array);
    assert.deepEqual(losers.map((blob) => new TextDecoder().decode(blob)), [loser]);
  });
}

for (const [situation, meet] of Object.entries(MEETINGS)) {
  test(`a UNIQUE update keeps the contents that another node has streamed into zeros if ${situation}`, async () => {
    await using cluster = await startSumming(FILES);
    const { a, b } = cluster;
    a.run("UPDATE file SET data = zeroblob(3)");
    await cluster.settle();
    writeBlob(a.app, 1, 0, "new");
    sweepBlobs(a.node);
    b.run("UPDATE file SET name = 'b'");
    await meet(cluster);
    await cluster.settle();
    for (const { node } of [a, b]) sweepBlobs(node);
    await cluster.settle();
    for (const member of [a, b]) assert.deepEqual(member.rows(FILE), [["b", "new"]]);
    assert.deepEqual(b.rows(CONFLICTS), []);
  });
}

test("contents that were streamed into zeros before a UNIQUE update win against an earlier update", async () => {
  await using cluster = await startSumming(FILES);
  const { a, b } = cluster;
  b.run("UPDATE file SET data = zeroblob(3)");
  await cluster.settle();
  a.run("UPDATE file SET data = CAST('other' AS BLOB)");
  writeBlob(b.app, 1, 0, "new");
  b.run("UPDATE file SET name = 'b'");
  await cluster.exchange([a]);
  await cluster.settle();
  for (const member of [a, b]) assert.deepEqual(member.rows(FILE), [["b", "new"]]);
  assert.deepEqual(b.rows(CONFLICTS), [["update/update"]]);
});

test("a UNIQUE update keeps every part of an upload that arrives in several transactions", async () => {
  await using cluster = await startSumming(FILES);
  const { a, b } = cluster;
  a.run("UPDATE file SET data = zeroblob(3)");
  await cluster.settle();
  b.run("UPDATE file SET name = 'b'");
  for (const [offset, part] of [..."new"].entries()) {
    writeBlob(a.app, 1, offset, part);
    sweepBlobs(a.node);
    await cluster.exchange([a]);
    b.node.receive(0, Infinity);
    while (b.node.apply(0) !== undefined);
  }
  await cluster.settle();
  for (const member of [a, b]) assert.deepEqual(member.rows(FILE), [["b", "new"]]);
});

test("a correction yields to a newer password", async () => {
  await using cluster = await startSumming(SCHEMA);
  const { a, b, streams: [stream] } = cluster;
  cluster.run(a, update("password = 'first'"));
  cluster.run(b, update("email = 'b'"));
  for (const { node } of [a, b]) node.publish(0);
  stream!.flush();
  b.node.receive(0, Infinity);
  while (b.node.apply(0) !== undefined);
  cluster.run(a, update("password = 'second'"));
  await cluster.exchange([a]);
  await cluster.expectOracle(USERS);
});

for (const [later, conflicts] of [["hi = 8", 0], ["email = 'c', password = 'b'", 1]] as const) {
  test(`a newer password has ${conflicts} conflicts with a whole row, its correction and ${later}`, async () => {
    await using cluster = await startSumming(SCHEMA);
    const { a, b } = cluster;
    b.run(update("email = 'b'"));
    a.run(update("password = 'first'"));
    await cluster.exchange([a]);
    a.run(update("password = 'second'"));
    b.node.receive(0, Infinity);
    while (b.node.apply(0) !== undefined);
    b.run(update(later));
    await cluster.exchange([b]);
    a.node.receive(0, Infinity);
    while (a.node.apply(0) !== undefined);
    await cluster.settle();
    for (const member of [a, b]) assert.deepEqual(member.rows("SELECT password FROM users"), [["second"]]);
    assert.equal(a.rows(CONFLICTS).length, conflicts);
  });
}

for (const isOwnFirst of [true, false]) {
  const order = isOwnFirst ? "follows" : "precedes";
  test(`a value in a column that Marmot had not noticed wins if a remote one ${order} a patch in flight`, async () => {
    await using cluster = await startSumming(SCHEMA);
    const { a, b, streams: [stream] } = cluster;
    const send = async ({ node }: typeof a) => {
      for (let attempt = 0; attempt < 2; attempt++) await Promise.resolve(node.publish(0)).then(settle);
      stream!.flush();
    };
    b.run("ALTER TABLE users ADD COLUMN note");
    a.run(update("password = 'a'"));
    b.run(update(isOwnFirst ? "hi = 8" : "hi = 8, note = 'b'"));
    for (const member of isOwnFirst ? [a, b] : [b, a]) await send(member);
    a.run(`ALTER TABLE users ADD COLUMN note; ${update("note = 'a'")} ${update("email = 'a'")}`);
    a.node.receive(0, Infinity);
    while (a.node.apply(0) !== undefined);
    if (isOwnFirst) b.run(update("note = 'b'"));
    await send(b);
    await cluster.settle();
    for (const member of [a, b]) assert.deepEqual(member.rows(USERS), [[1, "a", "n", "a", 0, 8, "a"]]);
    assert.deepEqual(readConflicts(a.node.db, {}).map(({ loser }) => toDisplayValue(loser!.changes[0]!.values[6]!)), [
      "b",
    ]);
  });
}

test("a remote UNIQUE value that a pending row has taken is logged, and the other columns merge", async () => {
  await using cluster = await startSumming(`${SCHEMA}, (2, 'e2', 'n2', 'p', 0, 9)`);
  const { a, b } = cluster;
  a.run(update("name = 'x', password = 'a'"));
  b.run(`${update("email = 'b'")} UPDATE users SET name = 'x' WHERE id = 2`);
  await cluster.settle();
  for (const member of [a, b]) {
    assert.deepEqual(member.rows(USERS), [[1, "b", "n", "a", 0, 9], [2, "e2", "x", "p", 0, 9]]);
  }
  assert.deepEqual(b.rows(CONFLICTS), [["update/update"]]);
});

test("the result is that of one file while one node changes the email and two others their own columns", () =>
  forEachSeed(10, async (seed) => {
    const random = new Random(seed);
    await using cluster = await startSumming(SCHEMA, { nodes: 3, random });
    const { members, streams: [stream] } = cluster;
    for (let step = 10; step < 110; step++) {
      const [index, choice] = [random.below(3), random.below(100)];
      const member = members[index]!;
      if (choice < 20) cluster.run(member, update(`${["email", "password", "hi"][index]} = ${step}`));
      else if (choice < 45) member.node.publish(0);
      else if (choice < 65) stream!.flush();
      else if (choice < 97) {
        member.node.receive(0, 1 + random.below(5));
        member.node.apply(0);
      } else member.restart();
      await settle();
    }
    await cluster.expectOracle(USERS);
  }));
