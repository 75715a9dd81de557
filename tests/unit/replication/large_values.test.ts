/** Tests the replication of rows that take a large share of a full member's memory. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { randomBytes } from "node:crypto";
import { test } from "node:test";
import { LocalEntries } from "../../../src/replication/apply/acknowledgements.ts";
import { LARGE_BUFFER_BYTES } from "../../../src/runtime/buffer_collector.ts";
import { ByteWriter } from "../../../src/wire/bytes.ts";
import { OP_INSERT } from "../../../src/wire/change.ts";
import { encodeFrame, MAX_SECTION_BYTES } from "../../../src/wire/frame_codec.ts";
import { VERIFY_SHAPE } from "../../../src/wire/verify_codec.ts";
import { type CoreMember, corePair } from "../../harness/in_process/core_pair.ts";

const SCHEMA = "PRAGMA synchronous = OFF; CREATE TABLE t(id INTEGER PRIMARY KEY, n, body)";
const LARGE_BYTES = LARGE_BUFFER_BYTES + 500_000;

function assertSameBodies(a: CoreMember, b: CoreMember): void {
  const read = (member: CoreMember) =>
    member.rows("SELECT body FROM t ORDER BY id").map(([body]) => body as Uint8Array);
  const [expected, actual] = [read(a), read(b)];
  assert.deepEqual(actual.map((body, index) => Buffer.compare(body, expected[index]!)), expected.map(() => 0));
}

test("replicates large and small rows of one transaction, and updates of them", async () => {
  let time = 0;
  // On a faster clock, the publisher would take the link for a slow one.
  await using pair = await corePair(SCHEMA, { mergePolicy: { mode: "column", tables: [] }, now: () => time += 0.1 });
  const { a, b } = pair;
  const large = `randomblob(${LARGE_BYTES})`;
  a.run(`INSERT INTO t VALUES (1, 0, x'01'), (2, 0, ${large}), (3, 0, x'03'), (4, 0, ${large})`);
  await pair.converged();
  assertSameBodies(a, b);
  b.run("UPDATE t SET body = x'04' WHERE id = 4");
  a.run("UPDATE t SET n = 1");
  await pair.converged();
  assertSameBodies(a, b);
  const expected = [[1, 1, 1], [2, 1, LARGE_BYTES], [3, 1, 1], [4, 1, 1]];
  for (const member of [a, b]) assert.deepEqual(member.rows("SELECT id, n, length(body) FROM t"), expected);
});

test("a row that does not fit into memory stays pending with a fault, until the node has more", async () => {
  let memory = 70_000_000;
  await using pair = await corePair(SCHEMA, { getMemory: () => memory });
  const { a, b } = pair;
  a.run(`INSERT INTO t VALUES (1, 0, randomblob(${LARGE_BYTES})); INSERT INTO t VALUES (2, 0, x'02')`);
  b.run("INSERT INTO t VALUES (3, 0, x'03')");
  await pair.converged();
  const [problem] = a.node.problems.active;
  assert.equal(problem?.code, "changes_held");
  assert.match(
    problem.reason,
    /t has a row of 8\.89 MB, which does not fit into 70(\.0)? MB of memory\. Give every node 212 MB/,
  );
  assert.deepEqual([a, b].map((member) => member.rows("SELECT id FROM t").flat()), [[1, 2, 3], [3]]);
  a.crash();
  a.start();
  await pair.converged();
  assert.equal(a.node.problems.active[0]?.code, "changes_held");
  // This is less than the advised amount, but enough for a row that compresses well.
  memory = 80_000_000;
  a.run("INSERT INTO t VALUES (4, 0, x'04')");
  await pair.converged();
  assertSameBodies(a, b);
  assert.deepEqual(a.node.problems.active, []);
});

test("the entries that a frame acknowledges do not keep its values in memory", async () => {
  await using pair = await corePair(SCHEMA);
  const frame = encodeFrame([{ ...VERIFY_SHAPE, changes: [{ op: OP_INSERT, seq: 1, stamp: 0n, values: [1n] }] }]);
  const entries = new LocalEntries(pair.a.node.engine.mapping, frame);
  assert.equal(entries.count, 1);
  assert.deepEqual(Object.values(entries).filter(ArrayBuffer.isView), []);
});

test("the values after a large one are encoded without copying it again", () => {
  const writer = new ByteWriter(MAX_SECTION_BYTES);
  writer.raw(new Uint8Array(LARGE_BYTES));
  const { bytes } = writer;
  writer.raw(new Uint8Array(100_000));
  assert.ok(writer.bytes === bytes);
});

test("compresses a large value only if that makes it smaller", () => {
  const measure = (value: Uint8Array) =>
    encodeFrame([{ ...VERIFY_SHAPE, changes: [{ op: OP_INSERT, seq: 1, stamp: 0n, values: [value] }] }]).length;
  assert.ok(measure(randomBytes(LARGE_BYTES)) > LARGE_BYTES);
  assert.ok(measure(randomBytes(LARGE_BYTES).fill(0, LARGE_BYTES / 2)) < 0.6 * LARGE_BYTES);
});
