/** Tests copying streams between brokers. Any failure must end the copy, because replication is paused during it. */
import assert from "node:assert/strict";
import process from "node:process";
import { test } from "node:test";
import {
  copyStreams,
  type JetStreamSession,
  MigrationTooSlowError,
  openJetStreamSession,
} from "../../src/broker/autocluster/migrate_streams.ts";
import { startEmbedded, type TestServer } from "../harness/embedded.ts";
import { freePort } from "../harness/nats.ts";
import { type TempFolder, tempFolder } from "../harness/tmp.ts";

/** More messages than the server sends before it waits for an acknowledgement. */
const MESSAGES = 48;
const MESSAGE_BYTES = 512 * 1024;
const LIMIT_MS = 60_000;

async function start(folder: TempFolder, name: string): Promise<TestServer> {
  const listen = { host: "127.0.0.1", port: await freePort() };
  return await startEmbedded({ folder: folder.file(`${name}.db-marmot`), listen });
}

async function filled(server: TestServer): Promise<JetStreamSession> {
  const place = await openJetStreamSession(server.server);
  await place.manager.streams.add({ name: "s", subjects: ["s"] });
  // Random bytes do not compress.
  const data = new Uint8Array(MESSAGE_BYTES);
  for (let at = 0; at < data.length; at += 65_536) crypto.getRandomValues(data.subarray(at, at + 65_536));
  for (let i = 0; i < MESSAGES; i++) await place.connection.request("s", data);
  return place;
}

/** Resolves when the first chunk of a stream snapshot arrives. */
async function firstPiece({ connection }: JetStreamSession): Promise<void> {
  for await (const _ of connection.subscribe("$JS.SNAPSHOT.RESTORE.>", { max: 1 })) return;
}

test("copies all messages, and fails if the copy is too slow, is aborted or loses its source", async () => {
  await using folder = await tempFolder();
  await using old = await start(folder, "old");
  await using fresh = await start(folder, "fresh");
  const [from, to] = [await filled(old), await openJetStreamSession(fresh.server)];
  const options = { replicas: 1, limitMs: LIMIT_MS, signal: AbortSignal.timeout(LIMIT_MS) };

  assert.deepEqual(await copyStreams(from, to, options), ["s"]);
  assert.equal((await to.manager.streams.info("s")).state.messages, MESSAGES);
  await assert.rejects(copyStreams(from, to, { ...options, limitMs: 1 }), MigrationTooSlowError);

  const late = new AbortController();
  const begun = firstPiece(to);
  const copying = copyStreams(from, to, { ...options, signal: late.signal });
  await begun;
  late.abort(new Error("too late"));
  await assert.rejects(copying, /too late/);

  const again = firstPiece(to);
  const broken = copyStreams(from, to, options);
  await again;
  process.kill(old.server.pid!, "SIGKILL");
  await assert.rejects(broken);
  await to.connection.close();
});
