/** Tests the packets and tunnels between two proxies, over a link that the test controls. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { randomBytes } from "node:crypto";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import fc from "fast-check";
import { Connection } from "../../src/channel/connection.ts";
import { decodePacket, encodePacket, MAX_PIECE_BYTES, type Packet } from "../../src/proxy/forward_packet.ts";
import { Peer, Tunnel } from "../../src/proxy/forward_tunnel.ts";
import { systemClock } from "../../src/runtime/system_runtime.ts";
import { Peer as Reader } from "../harness/raw_http.ts";
import { FIRST_SEED, SCALE } from "../harness/seeds.ts";

const RUNS = { seed: FIRST_SEED, numRuns: 30 * SCALE };
const FROM = "0123456789abcdef";
const VISITOR = { ticket: 1, address: "::1", isTrusted: false };

function createLink({ lostPacket = -1, delayMs = 0 } = {}) {
  let now = 0;
  const clock = { ...systemClock, now: () => now };
  const packets: Packet[] = [];
  const createPeer = () =>
    new Peer(clock, (header, piece) => packets.push(decodePacket(encodePacket(FROM, header, piece))!));
  const [near, far] = [createPeer(), createPeer()];
  const tunnels = [new Tunnel(near, 1, VISITOR), new Tunnel(far, -1)] as const;
  const [sender, holder] = [new Connection(tunnels[0]), new Connection(tunnels[1], true)];
  let delivered = 0;
  /** Delivers packets until none is left. Returns the most bytes of the response that were in transit. */
  const run = async () => {
    let most = 0;
    for (await nextTurn(), await nextTurn(); delivered < packets.length; await nextTurn(), await nextTurn()) {
      now += delayMs;
      most = Math.max(most, far.bytesInTransit);
      for (const packet of packets.slice(delivered)) {
        if (delivered++ !== lostPacket) (packet.id > 0 ? far : near).tunnels.get(-packet.id)?.handlePacket(packet);
      }
    }
    return most;
  };
  const keepAlive = () => (now += 1_000, tunnels.forEach((tunnel) => tunnel.keepAlive()));
  return { sender, holder, packets, run, keepAlive, far };
}

test("a small request and its response are one packet each", async () => {
  const { sender, holder, packets, run } = createLink();
  await sender.write(Buffer.from("head"));
  await sender.write(Buffer.from("body"));
  await run();
  await holder.write((await holder.read())!);
  holder.end();
  await run();
  assert.equal(await new Reader(sender).receive(), "headbody");
  sender.destroy();
  assert.deepEqual(packets.map(({ kind }) => kind), ["data", "end"]);
});

test("whichever packet is lost, a response is either complete or a broken prefix", async () => {
  const property = fc.asyncProperty(fc.integer({ min: 1, max: 150_000 }), fc.nat(20), async (size, lostPacket) => {
    const { sender, holder, run, keepAlive, far, packets } = createLink({ lostPacket });
    const body = randomBytes(size);
    void holder.write(body).then(() => holder.end());
    const reading = new Reader(sender).receive();
    await run();
    keepAlive();
    await run();
    // The endpoint resets a tunnel that only the other side still has.
    if (sender.isClosed) holder.destroy();
    if (holder.isClosed) sender.destroy();
    const [received, sent] = [await reading, body.toString("latin1")];
    assert.ok(sender.isBroken ? lostPacket < packets.length && sent.startsWith(received) : sent === received);
    assert.equal(far.bytesInTransit, 0);
  });
  await fc.assert(property, RUNS);
});

test("a reader that stalls stops the writer", async () => {
  const { sender, holder, packets, run } = createLink();
  const body = randomBytes(3 * 2 ** 20);
  void holder.write(body).then(() => holder.end());
  await run();
  assert.ok(packets.reduce((sum, { piece }) => sum + piece.length, 0) < 1.1 * 2 ** 20);
  const [received] = await Promise.all([new Reader(sender).receive(), run()]);
  assert.ok(received === body.toString("latin1"));
});

test("a body fills a distant link, but queues only one piece on a slow one", async () => {
  const measure = (delayMs: number) => {
    const { holder, run } = createLink({ delayMs });
    void holder.write(Buffer.alloc(2 ** 20));
    return run();
  };
  assert.ok(await measure(200) > 16 * MAX_PIECE_BYTES);
  assert.equal(await measure(1_000), MAX_PIECE_BYTES);
});

test("a packet keeps its piece, and one with an invalid field is rejected", () => {
  const field = fc.constantFrom("from", "kind", "id", "offset", "received", "consumed", "visitor");
  const invalid = fc.constantFrom<unknown>(null, 0.5, "a.>", [], { ...VISITOR, address: "a\r\nB: c" });
  const property = fc.property(fc.uint8Array(), field, invalid, (bytes, name, value) => {
    const [header, piece] = [{ kind: "data", id: 1, visitor: VISITOR } as const, Buffer.from(bytes)];
    assert.deepEqual(decodePacket(encodePacket(FROM, header, piece))?.piece, piece);
    assert.equal(decodePacket(encodePacket(FROM, { ...header, [name]: value }, piece)), undefined);
    assert.equal(decodePacket(piece), undefined);
  });
  fc.assert(property, { ...RUNS, numRuns: 200 * SCALE });
});
