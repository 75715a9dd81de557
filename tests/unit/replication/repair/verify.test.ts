/** Tests verification, which compares tables between nodes to find and repair uncaptured writes. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import type { Database } from "../../../../src/core/database_interface.ts";
import type { RepairCoordinator } from "../../../../src/replication/repair/coordinator.ts";
import type { VerificationResult } from "../../../../src/replication/repair/verification.ts";
import { decodeFrame } from "../../../../src/wire/frame_codec.ts";
import { decodeMessage } from "../../../../src/wire/message_codec.ts";
import { type ChunkResponse, decodeVerifyMessage, VERIFY_SHAPE } from "../../../../src/wire/verify_codec.ts";
import { getExclusionReason } from "../../../../src/core/table_filter.ts";
import { converge, type CoreNode, settle } from "../../../harness/in_process/core_node.ts";
import { CoreMember, type CorePair, corePair } from "../../../harness/in_process/core_pair.ts";
import { MemoryStream } from "../../../harness/doubles/memory_stream.ts";
import { tempFolder } from "../../../harness/runner/tmp.ts";

const SCHEMA =
  "CREATE TABLE t(id INTEGER PRIMARY KEY, v); CREATE TABLE named(name TEXT, part, v, PRIMARY KEY (name, part))";

/** Writes through Marmot's own connection, which bypasses capture like a tool that has disabled triggers. */
function writeUncaptured({ node }: CorePair["a"], sql: string): void {
  node.db.exec(sql);
}

/** Creates a pair whose clock advances so slowly that each chunk is read in a single step. */
function pairWithSlowClock(schema = SCHEMA): Promise<CorePair> {
  let time = 0;
  return corePair(schema, { now: () => time += 1 });
}

async function runVerification(pair: CorePair, options: { from?: string } = {}): Promise<VerificationResult> {
  const { a, b } = pair;
  const verification = a.node.engine.createVerification({ members: [a.node.id, b.node.id], rest: 0, ...options });
  let isDone = false;
  const running = verification.run(new AbortController().signal).finally(() => isDone = true);
  for (let round = 0; !isDone && round < 500; round++) await pair.converged();
  return await running;
}

test("finds no differences in equal tables with unusual keys, even if chunks are read in several steps", async () => {
  await using pair = await corePair(SCHEMA);
  pair.a.run(
    "INSERT INTO named VALUES (NULL, 1, 'a'), ('x', NULL, 'b'), ('x', 2, 'c'), (x'00', 1.5, 'd'), ('', '', -0.0)",
  );
  pair.a.run(
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1500) INSERT INTO t SELECT i, i FROM n",
  );
  pair.a.run(
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 900) INSERT INTO named SELECT i % 7, i, i FROM n",
  );
  await pair.converged("t", "named");
  const { differing, silent, skipped, rows } = await runVerification(pair);
  assert.deepEqual([differing, [...silent], [...skipped]], [[], [], []]);
  assert.equal(rows, 2405);
});

test("reports uncaptured writes and repairs them from the chosen node", async () => {
  await using pair = await pairWithSlowClock();
  const { a, b } = pair;
  a.run(
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000) INSERT INTO t SELECT i, 'old' FROM n",
  );
  await pair.converged("t");
  writeUncaptured(
    b,
    "UPDATE t SET v = 'unseen' WHERE id = 1500; DELETE FROM t WHERE id = 7; INSERT INTO t VALUES (9999, 'more')",
  );
  const { differences, differing } = await runVerification(pair);
  assert.equal(differences, 3);
  assert.deepEqual(differing.map(({ table, key }) => [table, ...key.flat()]), [
    ["t", "id", 7n],
    ["t", "id", 1500n],
    ["t", "id", 9999n],
  ]);
  assert.equal(differing[0]!.rows[b.node.id], "missing");
  assert.equal((await runVerification(pair, { from: b.node.id })).published, 3);
  await pair.converged("t");
  assert.deepEqual(a.rows("SELECT v FROM t WHERE id IN (7, 1500, 9999)"), [["unseen"], ["more"]]);
  assert.equal((await runVerification(pair)).differences, 0);
});

test("completes a repair even if the request to publish the rows is lost", async () => {
  await using pair = await pairWithSlowClock();
  const { a, b, stream } = pair;
  a.run("INSERT INTO t VALUES (1, 'old')");
  await pair.converged("t");
  writeUncaptured(b, "UPDATE t SET v = 'unseen'");
  const publish = stream.publish.bind(stream);
  let lost = 0;
  stream.publish = (data) => {
    if (lost > 0 || !listVerifyKinds(data).includes("publish")) return publish(data);
    lost++;
    return Promise.reject(new Error("timed out"));
  };
  assert.equal((await runVerification(pair, { from: b.node.id })).published, 1);
  const readValueOnA = () => a.rows("SELECT v FROM t").flat()[0];
  for (let round = 0; readValueOnA() !== "unseen" && round < 50; round++) await pair.converged();
  assert.deepEqual([readValueOnA(), lost], ["unseen", 1]);
});

for (const source of ["a", "b"] as const) {
  test(`repairs exactly once if the broker fails while node ${source} is asked to publish its rows`, async () => {
    await using pair = await pairWithSlowClock();
    const { a, b, stream } = pair;
    a.run("INSERT INTO t VALUES (1, 'old')");
    await pair.converged("t");
    writeUncaptured(pair[source], "UPDATE t SET v = 'unseen'");
    const publish = stream.publish.bind(stream);
    let publishRequests = 0;
    stream.publish = (data) => {
      if (!listVerifyKinds(data).includes("publish") || publishRequests++ > 0) return publish(data);
      // The broker stores the message, but its acknowledgement is lost.
      void publish(data);
      b.node.engine.publishers[0]!.restart("the broker was unreachable");
      void settle().then(() => a.node.engine.advanceRepairs());
      return Promise.reject(new Error("timed out"));
    };
    assert.equal((await runVerification(pair, { from: pair[source].node.id })).published, 1);
    for (let round = 0; round < 50; round++) await pair.converged();
    assert.deepEqual([a.rows("SELECT v FROM t"), b.rows("SELECT v FROM t"), publishRequests], [[["unseen"]], [[
      "unseen",
    ]], 1]);
  });
}

/** Lists the kinds of the verification messages in a stream message. */
function listVerifyKinds(data: Uint8Array): (string | undefined)[] {
  const { frame } = decodeMessage(data);
  const tables = frame.length === 0 ? [] : decodeFrame(frame);
  const verifyRows = tables.filter(({ table }) => table === VERIFY_SHAPE.table).flatMap(({ changes }) => changes);
  return verifyRows.map((row) => decodeVerifyMessage(row)?.kind);
}

/** Counts the requests to compare individual rows. */
function countRowRequests({ messages }: MemoryStream): number {
  return messages.flatMap(({ data }) => listVerifyKinds(data)).filter((kind) => kind === "rows").length;
}

const OUTAGES: readonly [when: string, isAway: (rowRequests: number) => boolean][] = [
  ["goes offline", (rowRequests) => rowRequests > 0],
  ["comes back online", (rowRequests) => rowRequests === 0],
];

for (const [when, isOffline] of OUTAGES) {
  test(`finds a differing row even if a third node ${when} during the comparison`, async () => {
    await using folder = await tempFolder();
    const stream = new MemoryStream("changes-1");
    let [count, time] = [0, 0];
    const hex = (digits: number) => (++count).toString(16).padStart(digits, "0");
    const options = { hex, now: () => time += 50, streams: [stream] };
    const members = ["third", "a", "b"].map((name) =>
      new CoreMember({ ...options, path: folder.file(`${name}.db`) }, SCHEMA, () => {})
    );
    const [third, a, b] = members.map(({ node }) => node) as [CoreNode, CoreNode, CoreNode];
    members[1]!.run("INSERT INTO t VALUES (1, 'old'), (2, 'old')");
    await converge([third, a, b], [stream]);
    b.db.exec("DELETE FROM t WHERE id = 1");

    const verification = a.engine.createVerification({ members: [third.id, a.id, b.id], rest: 0 });
    let isDone = false;
    const running = verification.run(new AbortController().signal).finally(() => isDone = true);
    for (let round = 0; !isDone && round < 2_000; round++) {
      const online = isOffline(countRowRequests(stream)) ? [a, b] : [third, a, b];
      for (const node of online) node.publish(0);
      stream.flush();
      await settle();
      for (const node of online) {
        node.receive(0, Infinity);
        while (node.apply(0) !== undefined);
        node.engine.advanceRepairs();
      }
      await settle();
    }
    const { differing, silent } = await running;
    for (const member of members) member.close();
    assert.deepEqual([...silent], [third.id]);
    assert.deepEqual(differing.map(({ key, rows }) => [key, rows[b.id]]), [[[["id", 1n]], "missing"]]);
  });
}

test("nodes of the first release skip verification messages", () => {
  assert.match(
    getExclusionReason(VERIFY_SHAPE.table, { include: [], exclude: [], legacyNames: true }) ?? "",
    /excludes this name/,
  );
});

test("reports a displaced row that survived on a node that had already dropped the constraint", async () => {
  await using pair = await pairWithSlowClock(
    "CREATE TABLE t(id INTEGER PRIMARY KEY, v); CREATE UNIQUE INDEX t_v ON t(v)",
  );
  const { a, b } = pair;
  a.run("INSERT INTO t VALUES (1, 'x')");
  await pair.converged("t");
  b.run("DROP INDEX t_v");
  await pair.converged("t");
  a.run("INSERT OR REPLACE INTO t VALUES (2, 'x'); DROP INDEX t_v");
  await pair.converged();
  const { differing } = await runVerification(pair);
  assert.deepEqual(differing.map(({ key, rows }) => [key, rows[a.node.id]]), [[[["id", 1n]], "missing"]]);
});

/** Starts a verification on a clock that only `step` advances. Requests reach the stream only when it is flushed. */
async function startSlowVerification(rows: number, isCatchingUp?: () => Promise<boolean>) {
  let time = 0;
  const pair = await corePair("CREATE TABLE t(id INTEGER PRIMARY KEY, v)", { now: () => time += 0.01 });
  const { a: { node: a }, b: { node: b }, stream } = pair;
  pair.a.run(
    `WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${rows}) INSERT INTO t SELECT i, i FROM n`,
  );
  await pair.converged("t");
  const verification = a.engine.createVerification({ members: [a.id, b.id], rest: 0, isCatchingUp });
  const state = { isDone: false };
  const running = verification.run(new AbortController().signal).finally(() => state.isDone = true);
  /** Lets `ms` pass, in which the node receives up to `messages` messages and sends what is due. */
  const step = async (node: CoreNode, ms: number, messages = Infinity) => {
    time += ms;
    if (messages > 0) node.receive(0, messages);
    while (node.apply(0) !== undefined);
    await setImmediate();
    node.engine.advanceRepairs();
    await setImmediate();
  };
  return { a, b, stream, state, running, step, [Symbol.asyncDispose]: () => pair[Symbol.asyncDispose]() };
}

test("compares more than 1,000 equal rows per round trip", async () => {
  await using run = await startSlowVerification(20_000);
  const { a, b, stream, state, step } = run;
  let roundTrips = 0;
  for (; !state.isDone; roundTrips++) {
    await step(roundTrips % 2 === 0 ? a : b, 100);
    stream.flush();
  }
  const { rows, differences } = await run.running;
  assert.deepEqual([rows, differences], [20_000, 0]);
  assert.ok(roundTrips <= 10, `${roundTrips} round trips`);
});

/** Each function replaces the handling of a request. `count` is its position among the requests. */
const INTERRUPTIONS: Readonly<Record<string, (node: CoreNode, handle: () => void, count: number) => void>> = {
  "has lost a response": (_, handle, count) => count === 2 || handle(),
  "reconnects briefly": (node, handle, count) => {
    if (count === 2) node.engine.publishers[0]!.interrupt("the connection was lost");
    handle();
  },
};

for (const [name, interrupt] of Object.entries(INTERRUPTIONS)) {
  test(`waits for no timeout if a node ${name}`, async () => {
    await using run = await startSlowVerification(1_000);
    const { a, b, stream, state, step } = run;
    const { repair } = b.engine as unknown as { repair: RepairCoordinator };
    const handleEvent = repair.handleEvent.bind(repair);
    let requests = 0;
    repair.handleEvent = (event) => {
      const isRequest = event.kind === "verification" && event.message.kind === "sums";
      if (isRequest) interrupt(b, () => handleEvent(event), ++requests);
      else handleEvent(event);
    };
    // The rounds take less time than a request's timeout.
    for (let round = 0; round < 100 && !state.isDone; round++) {
      b.publish(0);
      await step(round % 2 === 0 ? a : b, 10);
      stream.flush();
    }
    assert.ok(state.isDone);
    const { rows, differences, silent } = await run.running;
    assert.deepEqual([rows, differences, silent.size], [1_000, 0, 0]);
  });
}

test("finishes although each request takes longer than the response timeout to reach the stream", async () => {
  await using run = await startSlowVerification(10);
  const { a, b, stream, state, step } = run;
  for (let round = 0; round < 10 && !state.isDone; round++) {
    await step(a, 0);
    if (!state.isDone) await step(a, 60_000);
    stream.flush();
    await step(b, 0);
    stream.flush();
  }
  assert.ok(state.isDone);
  assert.deepEqual([...(await run.running).silent], []);
});

for (const isCatchingUp of [true, false]) {
  test(`${isCatchingUp ? "waits for a node that is catching up" : "omits a node that is stuck"}`, async () => {
    await using run = await startSlowVerification(10, () => Promise.resolve(isCatchingUp));
    const { a, b, stream, state, step } = run;
    for (let second = 0; second < 300 && !state.isDone; second++) {
      await step(a, 1_000);
      // After two minutes, b responds to the first copy of the request, which has been repeated since.
      await step(b, 0, second === 120 ? 1 : 0);
      stream.flush();
    }
    assert.ok(state.isDone);
    const { rows, silent } = await run.running;
    assert.deepEqual([rows, [...silent]], isCatchingUp ? [10, []] : [0, [b.id]]);
  });
}

test("an error that prevents a comparison fails the verification, on either node", async () => {
  let failure: { readonly path: string; readonly errcode: number } | undefined;
  const wrap = (db: Database): Database =>
    Object.assign(Object.create(db), {
      prepare(sql: string) {
        if (db.path !== failure?.path || !sql.includes('main."t" AS t')) return db.prepare(sql);
        throw Object.assign(new Error("unreadable"), { code: "ERR_SQLITE_ERROR", errcode: failure.errcode });
      },
    });
  await using pair = await corePair(SCHEMA, { wrap });
  assert.equal((await runVerification(pair)).hasFailedRead, false);
  const [rejected, inputOutput, full, cannotOpen] = [1, 10, 13, 14];
  for (const errcode of [rejected, inputOutput, full, cannotOpen]) {
    failure = { path: pair.b.node.db.path, errcode };
    const { hasFailedRead, silent, skipped } = await runVerification(pair);
    assert.deepEqual([hasFailedRead, silent.size, [...skipped.values()].map(({ table }) => table)], [true, 0, ["t"]]);
  }
  failure = { path: pair.a.node.db.path, errcode: inputOutput };
  const local = pair.a.node.engine.createVerification({ members: [pair.a.node.id], table: "t", rest: 0 });
  await assert.rejects(local.run(new AbortController().signal), /unreadable/);
});

/** Verifies a pair, and returns the result with the kind of each of node b's responses. */
async function verifyAndListResponses(pair: CorePair): Promise<[VerificationResult, string[]]> {
  const start = pair.stream.messages.length;
  const result = await runVerification(pair);
  const responses = pair.stream.messages.slice(start).map(({ data }) => decodeMessage(data))
    .filter(({ origin }) => origin === pair.b.node.id)
    .map(({ frame }) => decodeVerifyMessage(decodeFrame(frame)[0]!.changes[0]!) as ChunkResponse);
  return [
    result,
    responses.map(({ digests, sums }) => digests?.length ? "digest" : sums.length > 0 ? "sums" : "other"),
  ];
}

const FILL = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000) " +
  "INSERT INTO t SELECT i, i FROM n";

test("reads the rows of a chunk only if its digest differs", async () => {
  await using pair = await pairWithSlowClock();
  pair.a.run(FILL);
  await pair.converged("t");
  const [equal, responses] = await verifyAndListResponses(pair);
  assert.deepEqual([equal.rows, equal.differences, new Set(responses)], [3_000, 0, new Set(["digest"])]);
  writeUncaptured(pair.b, "UPDATE t SET v = 1500.0 WHERE id = 1500");
  const [{ rows, differing }, later] = await verifyAndListResponses(pair);
  assert.deepEqual([rows, differing.map(({ key }) => key)], [3_000, [[["id", 1500n]]]]);
  assert.equal(later.filter((kind) => kind === "sums").length, 1);
});

test("finds a difference beside each point at which the nodes cut their digests", async () => {
  let [time, readings] = [0, 0];
  // The clock jumps irregularly, so the nodes stop after different numbers of steps.
  await using pair = await corePair(SCHEMA, { now: () => time += ++readings % 7 < 3 ? 30 : 1 });
  pair.a.run(FILL.replace("3000", "12000"));
  await pair.converged("t");
  const [equal, responses] = await verifyAndListResponses(pair);
  assert.deepEqual([equal.rows, equal.differences, new Set(responses)], [12_000, 0, new Set(["digest"])]);
  const ids = [4_250n, 4_251n, 8_450n, 8_451n, 12_000n];
  for (const id of ids) {
    writeUncaptured(pair.b, `UPDATE t SET v = -v WHERE id = ${id}`);
    const { rows, differing } = await runVerification(pair);
    assert.deepEqual([rows, differing.map(({ key }) => key)], [12_000, [[["id", id]]]]);
    writeUncaptured(pair.b, `UPDATE t SET v = -v WHERE id = ${id}`);
  }
});

test("compares a sharded table once, and only a differing chunk on each shard", async () => {
  const streams = [1, 2, 3, 4].map((shard) => new MemoryStream(`changes-${shard}`));
  let time = 0;
  await using pair = await corePair("CREATE TABLE t(id INTEGER PRIMARY KEY, v)", { streams, now: () => time += 0.01 });
  const converged = () => converge([pair.a.node, pair.b.node], streams);
  const verify = async (options?: { from: string }) => {
    const starts = streams.map(({ messages }) => messages.length);
    const result = await runVerification({ ...pair, converged }, options);
    const kinds = streams.map(({ messages }, shard) =>
      messages.slice(starts[shard]).flatMap(({ data }) => listVerifyKinds(data))
    );
    return { ...result, requests: kinds.map((sent) => sent.filter((kind) => kind === "sums").length) };
  };
  pair.a.run(FILL);
  await converged();
  const equal = await verify();
  assert.deepEqual([equal.rows, equal.differences, equal.requests.slice(1)], [3_000, 0, [0, 0, 0]]);

  writeUncaptured(pair.b, "UPDATE t SET v = -v WHERE id <= 20");
  const differing = await verify();
  assert.deepEqual([differing.rows, differing.differences, differing.requests.slice(1)], [3_000, 20, [1, 1, 1]]);
  assert.equal((await verify({ from: pair.b.node.id })).published, 20);
  await converged();
  assert.deepEqual(pair.a.rows("SELECT count(*) FROM t WHERE v < 0"), [[20]]);

  // The limit of differences is reached in the last chunk, before its last shards.
  writeUncaptured(pair.b, "UPDATE t SET v = NULL WHERE id > 1400");
  assert.deepEqual((await verify()).unfinished, ["t"]);
});

test("does not pause between small tables", async () => {
  const tables = Array.from({ length: 5 }, (_, index) => `CREATE TABLE t${index}(id INTEGER PRIMARY KEY, v)`);
  await using pair = await corePair(tables.join(";"));
  await pair.converged();
  const { repair } = pair.a.node.engine as unknown as { repair: RepairCoordinator };
  let pauses = 0;
  const clock = { now: () => 0, sleep: () => Promise.resolve(void pauses++) };
  const verification = repair.createVerification({ members: [pair.a.node.id, pair.b.node.id], rest: 0 }, clock);
  const running = verification.run(new AbortController().signal);
  for (let round = 0; verification.result.tablesDone < tables.length && round < 500; round++) await pair.converged();
  assert.deepEqual([(await running).tablesDone, pauses], [tables.length, 0]);
});
