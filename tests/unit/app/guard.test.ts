/** Tests the guard's rules and quotas through the bytes that it passes on to the broker. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { test } from "node:test";
import { nkeys } from "@nats-io/transport-node";
import { Guard } from "../../../src/app/guard/guard.ts";
import { CommandParser, encodeCommand, type Publication } from "../../../src/app/guard/protocol.ts";
import { LIMITS, RATES } from "../../../src/app/guard/quotas.ts";
import { addHolder, mapFloors, type PartitionMap, removeHolder } from "../../../src/cluster/partition_map.ts";
import { computeOwnerTag, type Role } from "../../../src/core/roles.ts";
import { MAX_FRAME_VALUES, MAX_PAYLOAD_BYTES } from "../../../src/replication/payload_check.ts";
import { CONFLICT_SHAPE } from "../../../src/sqlite/metadata/conflicts.ts";
import { type Message, OP_INSERT, SqlText, type SqlValue } from "../../../src/wire/change.ts";
import { decodeFrame, encodeFrame } from "../../../src/wire/frame_codec.ts";
import { encodeMessage } from "../../../src/wire/message_codec.ts";
import { encodeVerifyMessage } from "../../../src/wire/verify_codec.ts";
import { InstantClock } from "../../harness/doubles/instant_clock.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { memoryRegistry } from "../../harness/in_process/schema_pair.ts";

const [NONCE, SERVER, KV] = ["challenge", "a".repeat(32), "$KV.s-registry"];
const REVISION = { "Nats-Expected-Last-Subject-Sequence": "1" };
const PASSED_THRICE = ["passed", "passed", "passed"];
const SHAPE = { table: "t", columns: ["id"], key: [0], fingerprint: "0".repeat(16), affinities: ["B"] };
const toSqlText = (text: string) => new SqlText(Buffer.from(text));
const encodeRow = (value: SqlValue) =>
  encodeFrame([{ ...SHAPE, changes: [{ op: OP_INSERT, seq: 1, stamp: 1n, values: [value] }] }]);

function encodeRecord(kind: string, row: Uint8Array): Uint8Array {
  const values = [toSqlText("id"), 1n, ...["t", kind, SERVER, SERVER].map(toSqlText), row, row];
  return encodeFrame([{ ...CONFLICT_SHAPE, changes: [{ op: OP_INSERT, seq: 0, stamp: 0n, values }] }]);
}

function setUp(role: Role) {
  const [user, clock, stored] = [nkeys.createUser(), new InstantClock(), memoryRegistry()];
  const registry = {
    ...stored,
    readDated: (key: string) => Promise.resolve({ text: stored.entries.get(key), revision: 1 }),
  };
  const key = user.getPublicKey();
  const [tag, inbox] = [computeOwnerTag({ key }), `_INBOX.${key}.1`];
  const id = `00000000${tag}`;
  const guard = new Guard({
    name: "server",
    streamPrefix: "s",
    subjectPrefix: "c",
    authenticator: () => ({ nkey: "own", sig: "own" }),
    withRegistry: (action) => action(registry),
    clock,
    log: createRecordingLog(),
  });
  const login = (nonce: string) =>
    Buffer.from(
      `CONNECT ${
        JSON.stringify({ nkey: key, sig: Buffer.from(user.sign(Buffer.from(nonce))).toString("base64") })
      }\r\n`,
    );
  const connect = async () => {
    const connection = guard.open({ role, key }, NONCE);
    await connection.filter(login(NONCE));
    const relay = async (bytes: Uint8Array) => [...new CommandParser().parse(await connection.filter(bytes))];
    /** Returns "passed", or the reason that the node receives. */
    const publish = async (subject: string, value: unknown = "", headers = {}, reply = inbox): Promise<string> => {
      const data = value instanceof Uint8Array
        ? value
        : Buffer.from(typeof value === "string" ? value : JSON.stringify(value));
      const sent = {
        kind: "publish",
        subject,
        reply,
        headers: new Map<string, string>(Object.entries(headers)),
        data,
      } as const;
      const passed = (await relay(encodeCommand(sent))).at(-1) as Publication | undefined;
      if (passed?.subject === subject) return "passed";
      return passed === undefined ? "dropped" : JSON.parse(String(Buffer.from(passed.data))).error.description;
    };
    const send = (number: number, fields: Partial<Message> = {}) => {
      const position = { epoch: 1, number, base: 0, part: 1, last: true, continues: false };
      const message = {
        kind: "changes",
        origin: id,
        nonce: "0".repeat(16),
        ...position,
        frame: new Uint8Array(),
        ...fields,
      } as const;
      return publish("c-1", encodeMessage(message), { "Nats-Msg-Id": `${message.origin}-${number}` });
    };
    return { relay, publish, send, closed: connection.closed };
  };
  return { guard, clock, entries: stored.entries, key, tag, id, inbox, login, connect };
}

test("nothing passes before the node has signed this connection's challenge", async () => {
  const { guard, key, login } = setUp("device");
  for (const first of [login("another"), Buffer.from("PING\r\n"), Buffer.concat([login(NONCE), login(NONCE)])]) {
    await assert.rejects(guard.open({ role: "device", key }, NONCE).filter(first));
  }
});

test("subjects, replies and headers outside the table are rejected", async () => {
  const { connect, id, key } = setUp("device");
  const { publish, relay } = await connect();
  assert.equal(await publish("$JS.API.STREAM.INFO.s-1"), "passed");
  assert.match(await publish("$JS.API.STREAM.PURGE.s-1"), /for full members.*such as server/);
  assert.equal(await publish("$JS.API.STREAM.INFO.s-1", "", {}, "c-1"), "dropped");
  assert.match(await publish(`${KV}.lease.${id}`, "", { "Nats-Rollup": "all" }), /header/);
  assert.equal(await publish(`${KV}.faults.${id}`, [], REVISION), "passed");
  assert.match(await publish(`${KV}.faults.${SERVER}`, [], REVISION), /for full members/);
  const get = "$JS.API.STREAM.MSG.GET.KV_s-registry";
  assert.equal(await publish(get, { last_by_subj: `${KV}.nodes` }), "passed");
  const repeated = `{"last_by_subj":"${KV}.access","last_by_subj":"${KV}.nodes"}`;
  for (const request of [{ last_by_subj: `${KV}.access` }, { last_by_subj: `${KV}.*` }, { seq: 1 }, repeated]) {
    assert.match(await publish(get, request), /may not/);
  }
  const subjects = [`_INBOX.${key}.*`, ">", "_INBOX.>", `${KV}.access`, `${KV}.*`];
  const passed = await relay(Buffer.from(subjects.map((subject, index) => `SUB ${subject} ${index}\r\n`).join("")));
  assert.deepEqual(passed, [{ kind: "subscribe", subject: subjects[0], id: "0" }]);
});

test("only a device publishes rows, and only decodable ones in order under its own ID", async () => {
  const reader = await setUp("reader").connect();
  assert.equal(await reader.send(1), "passed");
  assert.match(await reader.send(2, { frame: encodeRow(1n) }), /changes rows/);

  const { connect } = setUp("device");
  const [{ send }, second] = [await connect(), await connect()];
  assert.match(await send(1, { origin: SERVER }), /not its own/);
  assert.equal(await send(1), "passed");
  assert.match(await second.send(1, { nonce: "1".repeat(16) }), /epoch is taken/);
  assert.match(await second.send(3), /out of order/);
  assert.match(await send(2, { part: 2 }), /out of order/);
  const conflict = { op: OP_INSERT, seq: 0, stamp: 0n, values: CONFLICT_SHAPE.columns.map(() => null) } as const;
  const frames = [
    encodeRow(1n).subarray(0, -1),
    encodeVerifyMessage({ kind: "restored", id: "1", rows: [] }),
    encodeFrame([{ ...CONFLICT_SHAPE, changes: [conflict] }]),
  ];
  for (const frame of frames) assert.match(await send(2, { frame }), /may not/);
  const row = encodeRow(1n);
  assert.equal(await send(2, { frame: row.subarray(0, 5), last: false, continues: true }), "passed");
  assert.equal(await send(3, { frame: row.subarray(5), part: 2 }), "passed");
});

test("a batch resumes on another connection, where a message can be repeated but not replaced", async () => {
  const { connect } = setUp("device");
  const [first, row] = [await connect(), encodeRow(1n)];
  const fragment = { frame: row.subarray(0, 5), last: false, continues: true };
  const rest = { frame: row.subarray(5), part: 2, last: false };
  assert.deepEqual([await first.send(1), await first.send(2, fragment), await first.send(3, rest)], PASSED_THRICE);
  const { send } = await connect();
  assert.match(await send(2, { ...fragment, frame: row.subarray(0, 6) }), /out of order/);
  assert.match(await send(3, { ...rest, last: true }), /out of order/);
  assert.match(await send(1), /epoch is taken/);
  assert.deepEqual([await send(2, fragment), await send(3, rest), await send(4, { part: 3 })], PASSED_THRICE);
});

test("a gateway holds the fragments of one row at most, and drops those of a former node ID", async () => {
  const { connect, tag } = setUp("device");
  const { send } = await connect();
  const frame = new Uint8Array(512 * 1024);
  const sendFragments = async (origin: string, count: number) => {
    let result = await send(1, { origin });
    for (let part = 1; part <= count && result === "passed"; part++) {
      result = await send(part + 1, { origin, frame, part, last: false, continues: true });
    }
    return result;
  };
  assert.equal(await sendFragments(`00000001${tag}`, 20), "passed");
  assert.match(await sendFragments(`00000002${tag}`, MAX_PAYLOAD_BYTES / frame.length + 1), /larger than 64 MiB/);
  assert.match(await send(22, { origin: `00000001${tag}`, part: 21, last: false, continues: true }), /out of order/);
});

test("a reader can ask for a row again, but publishes no other conflict record", async () => {
  const [reader, device] = [await setUp("reader").connect(), await setUp("device").connect()];
  for (const { send } of [reader, device]) {
    assert.equal(await send(1), "passed");
    assert.equal(await send(2, { frame: encodeRecord("skipped", encodeRow(1n)) }), "passed");
  }
  for (const [index, kind] of ["displaced", "update/update"].entries()) {
    const frame = encodeRecord(kind, encodeRow(1n));
    assert.match(await reader.send(3, { frame }), /conflict log/);
    assert.equal(await device.send(3 + index, { frame }), "passed");
  }
});

test("a device cannot send conflict records as rows", async () => {
  const { send } = await setUp("device").connect();
  await send(1);
  const changes = [{ op: OP_INSERT, seq: 1, stamp: 1n, values: [1n] }] as const;
  const frame = encodeFrame([{ ...SHAPE, table: CONFLICT_SHAPE.table.toUpperCase(), changes }]);
  assert.match(await send(2, { frame }), /reserved/);
});

test("a small message cannot cause unlimited decoding", async () => {
  const { send } = await setUp("device").connect();
  await send(1);
  const columns = Array.from({ length: 1_024 }, (_, index) => `c${index}`);
  const change = { op: OP_INSERT, seq: 1, stamp: 1n, values: columns.map(() => null) } as const;
  const changes = Array.from({ length: MAX_FRAME_VALUES / columns.length + 1 }, () => change);
  const wide = encodeFrame([{ ...SHAPE, columns, affinities: columns.map(() => "B"), changes }]);
  for (const frame of [wide, encodeRecord("skipped", wide)]) assert.match(await send(2, { frame }), /too many values/);

  const values = encodeRecord("skipped", encodeRow(new Uint8Array(32 * 2 ** 20)));
  const records = Array.from({ length: 17 }, () => decodeFrame(values)[0]!);
  assert.match(await send(2, { frame: encodeFrame(records) }), /conflict records are too large/);

  const row = encodeRow(1n);
  assert.equal(await send(2, { frame: row.subarray(0, 5), last: false, continues: true }), "passed");
  assert.match(await send(3, { frame: row.subarray(5, -1), part: 2 }), /malformed|truncated/i);
  assert.match(await send(3, { frame: row.subarray(5), part: 2 }), /out of order/);
});

test("a key's oldest connection is closed at once when it has too many", async () => {
  const { connect } = setUp("reader");
  const connections = [];
  for (let i = 0; i <= LIMITS.connections; i++) connections.push(await connect());
  assert.deepEqual(connections.flatMap(({ closed }, index) => closed.aborted ? index : []), [0]);
});

test("a device changes only its own ID partition and split record, and cannot use up the IDs", async () => {
  const { connect, entries, id } = setUp("device");
  const { publish } = await connect();
  const write = (key: string, value: unknown) => publish(`${KV}.${key}`, value, REVISION);
  const floor = { t: "5" };
  const map: PartitionMap = { block: 8, nodes: { [SERVER]: { place: 0, of: 2, floor } }, offer: null, floor };
  entries.set("lanes", JSON.stringify(map));
  assert.equal(await write("lanes", addHolder(map, id)), "passed");
  assert.equal(await write("lanes", mapFloors(map, () => ({ t: "9" }))), "passed");
  assert.match(await write("lanes", mapFloors(map, () => ({ t: "1" }))), /more than its own/);
  assert.match(await write("lanes", mapFloors(map, () => ({ t: String(2n ** 51n + 1n) }))), /ID counter/);
  assert.match(await write("lanes", removeHolder(map, SERVER, {}, "left")), /more than its own/);
  entries.set("splits", JSON.stringify({ nodes: [SERVER], republished: [] }));
  assert.equal(await write("splits", { nodes: [SERVER, id], republished: [] }), "passed");
  assert.match(await write("splits", { nodes: [id], republished: [] }), /more than its own/);
  const claim = { by: id, time: 1, at: 2, seen: [], moved: [], isDone: false };
  const writeClaims = (...republished: unknown[]) => write("splits", { nodes: [SERVER], republished });
  assert.equal(await writeClaims({ ...claim, reused: Array(10_000).fill(["t", "64"]) }), "passed");
  assert.notEqual(await writeClaims({ ...claim, reused: [["t", "six"]] }), "passed");
  entries.set(
    "splits",
    JSON.stringify({ nodes: [SERVER], republished: [{ ...claim, by: SERVER, reused: [["t", "64"]] }] }),
  );
  assert.match(await writeClaims({ ...claim, by: SERVER }), /more than its own/);
});

test("a key has a limited number of node IDs, consumers and snapshot requests, across its connections", async () => {
  const { connect, tag, inbox } = setUp("device");
  const { publish, relay, send } = await connect();
  const sendMarker = (index: number) => send(1, { origin: String(index).padStart(8, "0") + tag });
  for (let i = 0; i < LIMITS.nodeIds; i++) assert.equal(await sendMarker(i), "passed");
  assert.match(await sendMarker(LIMITS.nodeIds), /node IDs/);

  const request = { id: "1", readsStaged: true };
  for (let i = 0; i < RATES["snapshot requests"].burst; i++) {
    assert.equal(await publish(`${KV}.handover`, request, REVISION), "passed");
  }
  assert.match(await (await connect()).publish(`${KV}.handover`, request, REVISION), /quota of snapshot requests/);

  const subjects: string[] = [];
  for (let i = 0; i <= LIMITS.consumers; i++) {
    const name = `marmot_${i}${tag}`;
    const start = { deliver_policy: "by_start_sequence", opt_start_seq: 1, ack_policy: "none" };
    const config = { name, ...start, inactive_threshold: 1e9, mem_storage: true, num_replicas: 1 };
    const data = Buffer.from(JSON.stringify({ stream_name: "s-1", config, action: "create" }));
    const subject = `$JS.API.CONSUMER.CREATE.s-1.${name}`;
    const passed = await relay(encodeCommand({ kind: "publish", subject, reply: inbox, headers: new Map(), data }));
    subjects.push(...passed.map((command) => (command as Publication).subject));
  }
  assert.deepEqual(subjects.filter((one) => !one.includes(".CREATE.")), [`$JS.API.CONSUMER.DELETE.s-1.marmot_0${tag}`]);
});

test("the byte quota counts uncompressed rows, and a device publishes again once it has refilled", async () => {
  const { connect, clock } = setUp("device");
  const { send } = await connect();
  const { burst, periodMs } = RATES["published bytes"];
  const rowBytes = 32 * 2 ** 20;
  const frame = encodeRow(new Uint8Array(rowBytes));
  let number = 1;
  assert.equal(await send(number), "passed");
  while (number <= 2 * burst / rowBytes && await send(++number, { frame }) === "passed");
  // The frame that uses up the quota has been decoded, so it still passes.
  assert.equal(number - 2, burst / rowBytes);
  assert.match(await send(1, { epoch: 2 }), /quota of published bytes/);
  await clock.sleep(periodMs, new AbortController().signal);
  assert.equal(await send(number, { frame }), "passed");
});

test("a batch that has waited for the quota starts again only once it can get twice as far", async () => {
  const { connect, clock } = setUp("device");
  const { send } = await connect();
  const { burst, refill, periodMs } = RATES["published bytes"];
  const rowBytes = 32 * 2 ** 20;
  const frame = encodeRow(new Uint8Array(rowBytes));
  const regain = (rows: number) => clock.sleep(rows * rowBytes / refill * periodMs, new AbortController().signal);
  const sendPart = (epoch: number, part: number, last = false) => send(part + 1, { epoch, frame, part, last });
  await send(1);
  for (let number = 2; number <= burst / rowBytes; number++) assert.equal(await send(number, { frame }), "passed");
  assert.equal(await send(1, { epoch: 2 }), "passed");
  await regain(0.5);
  assert.deepEqual([await sendPart(2, 1), await sendPart(2, 2)], ["passed", "passed"]);
  assert.match(await sendPart(2, 3), /quota of published bytes/);

  await regain(4);
  assert.match(await send(1, { epoch: 3 }), /quota of published bytes/);
  await regain(1);
  assert.equal(await send(1, { epoch: 3 }), "passed");
  for (let part = 1; part <= 5; part++) assert.equal(await sendPart(3, part), "passed");
  assert.match(await sendPart(3, 6, true), /quota of published bytes/);

  await regain(2);
  assert.equal(await sendPart(3, 6, true), "passed");
  assert.equal(await send(1, { epoch: 4 }), "passed");
});
