/** Helpers for tests of automatically formed clusters: joining by invitation, continuous writes and disk images. */
import { cpSync, existsSync, mkdirSync, rmSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { App } from "../applications/app.ts";
import { type Cluster, type ClusterOptions, TestNode, waitForLog, waitUntil } from "./cluster.ts";
import { createInvitation } from "./invitation.ts";
import { freePort, natsServerFlags } from "../servers/nats.ts";
import { runProgram } from "../runner/process.ts";
import { marmotCommand } from "../runner/runtime.ts";
import { isCopyable } from "../runner/tmp.ts";

const WRITE_INTERVAL_MS = 50;
const COMPLETE_BROKER = /^marmot-\S+ +\w{8} +running +\d +\d +complete\r?$/gm;

/** Options for a cluster that consists of a seed node with an embedded broker. */
export const SEED_NODE_OPTIONS: ClusterOptions = {
  nodes: 1,
  broker: "embedded",
  prepare: "PRAGMA journal_mode = WAL; CREATE TABLE note(id TEXT PRIMARY KEY, body)",
};

/** Adds a node to the cluster and starts it with an invitation from `host`. */
export async function joinNode(cluster: Cluster, name: string, host: TestNode = cluster.a): Promise<TestNode> {
  const { path, args, invitation } = await inviteNode(cluster, name, host);
  const node = new TestNode(name, path, await App.start(path), args, false);
  cluster.nodes.push(node);
  await node.start("--join", invitation);
  return node;
}

/** Waits until the seed has formed a cluster of three brokers, each of which has every stream. */
export async function waitUntilFormed({ a, nodes }: Cluster): Promise<void> {
  await waitForLog(a, /broker cluster formed/);
  await waitForReplicas(nodes.at(-1)!.path, nodes);
}

/** Waits until the node of this database lists three brokers that have every stream. */
export async function waitForReplicas(path: string, nodes: readonly TestNode[] = []): Promise<void> {
  const listNodes = async () => (await runProgram([...marmotCommand(), "nodes", path])).stdout;
  const isReplicated = async () => (await listNodes()).match(COMPLETE_BROKER)?.length === 3;
  await waitUntil("three brokers have complete replicas", isReplicated, { nodes });
}

/** Creates a directory for a new node, and returns its database path, flags and invitation. */
export async function inviteNode(cluster: Cluster, name: string, host: TestNode) {
  const { folder } = cluster;
  const invitation = await createInvitation(host);
  mkdirSync(folder.file(name));
  const args = ["--broker-addr", `127.0.0.1:${await freePort()}`, ...await natsServerFlags()];
  return { path: folder.file(name, "my.db"), args, invitation };
}

/** Inserts a row every `pauseMs` in the background. `stop()` returns the number of rows inserted. */
export function startWriting(node: TestNode, pauseMs = WRITE_INTERVAL_MS): { stop(): Promise<number> } {
  let stopped = false;
  const running = (async () => {
    let count = 0;
    for (; !stopped; count++) {
      await node.app.run("INSERT INTO note VALUES (?, ?)", `${node.name}-${count}`, "written");
      // Leave CPU time for the rest of the test.
      await sleep(pauseMs);
    }
    return count;
  })();
  // A failure is reported by stop().
  running.catch(() => {});
  return {
    stop: () => {
      stopped = true;
      return running;
    },
  };
}

/** Copies the database and data directory of a stopped node, and returns a function that restores the copy. */
export async function takeDiskImage(node: TestNode): Promise<() => Promise<void>> {
  const files = [node.folder, node.path, `${node.path}-wal`];
  const image = (path: string) => `${path}.image`;
  const copy = (from: string, to: string) =>
    existsSync(from) && cpSync(from, to, { recursive: true, filter: isCopyable });
  await node.restartApp(() => Promise.resolve(files.forEach((path) => copy(path, image(path)))));
  return async () => {
    await node.restartApp(() => {
      for (const path of [...files, `${node.path}-shm`]) rmSync(path, { recursive: true, force: true });
      return Promise.resolve(files.forEach((path) => copy(image(path), path)));
    });
  };
}
