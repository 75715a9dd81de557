/** Lets a node read a large snapshot from its donor's disk, so that the brokers need no space for it. */
import { existsSync } from "node:fs";
import { open } from "node:fs/promises";
import { join } from "node:path";
import { MAX_READ_BYTES, PeerClient, servePeers } from "../../cluster/peer_client.ts";
import { runTask } from "../../core/task_runner.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { Store } from "../../core/store_interface.ts";
import { collectBuffers } from "../../runtime/buffer_collector.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import type { SnapshotOptions } from "../create.ts";
import { listManifestNames, removeSnapshot } from "../manifest.ts";
import { FilesystemStore } from "../filesystem_store.ts";
import { withBrokerRetries } from "./retrying_store.ts";

const RETRY_MS = 500;
/** An interrupted download can resume for this long. */
const RECEIVER_TIMEOUT_MS = 600_000;
/** A donor removes a snapshot that has had no receiver for a whole interval. */
const CHECK_INTERVAL_MS = 15_000;
const OBJECT_NAME = /^\w+(\/\w[-\w.]*)+$/;

/** The receiver should request the snapshot again. */
export class DonorLostError extends MarmotError {}

export function locateStagedSnapshots(dbPath: string): string {
  return `${dbPath}-marmot/transfers`;
}

/** Runs `download` with a store whose `get` reads from the donor's disk. @throws DonorLostError */
export async function receiveStaged<T>(
  { messenger, handover }: Broker,
  donor: string,
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
  download: (store: Store) => Promise<T>,
): Promise<T> {
  using client = new PeerClient(messenger, "snapshots", runtime, signal);
  const get: Store["get"] = async (name, signal) => {
    for (const parts: Uint8Array[] = []; !client.isAbsent(donor); await runtime.clock.sleep(RETRY_MS, signal)) {
      const data = await client.read(donor, name, Infinity, parts);
      if (data !== undefined) return data;
    }
    throw new DonorLostError(`node ${donor} is silent`, EXIT.failure);
  };
  const result = await download({ ...withBrokerRetries(handover!, runtime.clock), get });
  await client.request(donor, "done", []);
  return result;
}

export interface StagingContext extends Pick<SnapshotOptions, "dbPath" | "runtime" | "signal"> {
  replication(): { readonly nodeId: string };
}

/** Serves this node's staged snapshots, and removes them afterward, until the signal is aborted. */
export async function serveStagedSnapshots({ messenger }: Broker, context: StagingContext): Promise<void> {
  const { dbPath, runtime: { clock, log }, signal } = context;
  const folder = locateStagedSnapshots(dbPath);
  rmSync(folder, { recursive: true, force: true });
  const staged = new FilesystemStore(folder);
  /** The time of each receiver's last read. */
  const receivers = new Map<string, number>();
  const respond = async (kind: string, [name = "", offset, length]: readonly string[], receiver: string) => {
    receivers.set(receiver, kind === "done" ? -Infinity : clock.now());
    // After a restart, the node stays silent, so that the receivers keep what they have and ask again.
    if (!existsSync(folder)) return undefined;
    // The receiver finds an empty object damaged, and requests a new snapshot.
    if (kind !== "read" || !OBJECT_NAME.test(name) || !await staged.has(name, signal)) return new Uint8Array();
    return await readRange(join(folder, name), Number(offset), Math.min(Number(length), MAX_READ_BYTES));
  };
  let unused: string[] = [];
  const removeUnused = async () => {
    for (const [receiver, at] of receivers) if (clock.now() - at > RECEIVER_TIMEOUT_MS) receivers.delete(receiver);
    const earlier = unused;
    unused = receivers.size === 0 && existsSync(folder) ? await listManifestNames(staged, signal) : [];
    for (const name of unused.filter((name) => earlier.includes(name))) {
      await removeSnapshot(staged, name.replace(/\.json$/, ""), signal);
    }
  };
  let served: { readonly id: string; readonly server: Disposable | undefined } | undefined;
  const run = () => {
    // A node gets a new ID if its database is replaced.
    const id = context.replication().nodeId;
    if (served?.id !== id) {
      served?.server?.[Symbol.dispose]();
      served = { id, server: servePeers(messenger, { topic: "snapshots", id, log }, respond) };
    }
    return removeUnused();
  };
  await runTask({ name: "remove a staged snapshot", intervalMs: CHECK_INTERVAL_MS, run }, context);
  served?.server?.[Symbol.dispose]();
}

async function readRange(path: string, offset: number, length: number): Promise<Uint8Array> {
  collectBuffers(length);
  await using file = await open(path);
  const { buffer, bytesRead } = await file.read(new Uint8Array(length), 0, length, offset);
  return buffer.subarray(0, bytesRead);
}
