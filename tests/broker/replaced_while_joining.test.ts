/** A backup is put back in the moment in which a node joins its cluster. */
import assert from "node:assert/strict";
import { copyFileSync, renameSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import type { Broker } from "../../src/core/broker_interface.ts";
import { connectBroker } from "../../src/nats/jetstream_broker.ts";
import { startNode } from "../../src/node/node.ts";
import { systemRuntime } from "../../src/runtime/system_runtime.ts";
import { waitUntil } from "../harness/cluster.ts";
import { createRecordingLog } from "../harness/recording_log.ts";
import { startNatsServer } from "../harness/nats.ts";
import { tempFolder } from "../harness/tmp.ts";

/** Until the node has noticed, and begun anew */
const NOTICED_MS = 1_500;

test("a file that is replaced while its node joins does not end the node", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  const [path, copy] = [folder.file("my.db"), folder.file("copy.db")];
  const log = createRecordingLog();
  const start = (connect: () => Promise<Broker>) =>
    startNode({ dbPath: path, create: true, connect, runtime: systemRuntime(log) });
  const connect = () => connectBroker({ urls: [server.url] }, log);
  const write = (sql: string) => {
    const app = new DatabaseSync(path, { timeout: 5_000 });
    app.exec(sql);
    app.close();
  };
  const first = await start(connect);
  write("CREATE TABLE t(id INTEGER PRIMARY KEY)");
  await first.settled();
  await first.stop();
  // in which readers wait for writers
  write("PRAGMA journal_mode = DELETE");
  copyFileSync(path, copy);
  const holder = new DatabaseSync(path);
  const node = await start(async () => {
    const broker = await connect();
    // the node waits for this lock, and the file is another one by the time it gets it
    holder.exec("BEGIN EXCLUSIVE");
    renameSync(copy, path);
    setTimeout(() => holder.close(), NOTICED_MS);
    return broker;
  });
  try {
    write("INSERT INTO t VALUES (1)");
    await waitUntil("it replicates", () => Promise.resolve(node.status().connected));
    await node.settled();
    assert.ok(log.entries.some(({ message }) => message === "reopening the database and restarting replication"));
  } finally {
    await node.stop();
  }
});
