/** Observes the progress of uploads through the kernel, because `fetch` reports none. */
import { readdir, readFile, readlink } from "node:fs/promises";

/**
 * Returns the bytes that the peer has not yet acknowledged, by socket, for this process's TCP connections to one of
 * `ports`. Sockets without such bytes are omitted. The result is empty where Linux's /proc cannot be read.
 */
export async function readSendQueues(ports: readonly number[]): Promise<Map<string, number>> {
  // A file is missing on other systems, without IPv6, or if its descriptor has just been closed.
  const orEmpty = (read: Promise<string>) => read.catch(() => "");
  const descriptors = await readdir("/proc/self/fd").catch(() => []);
  const open = new Set(await Promise.all(descriptors.map((name) => orEmpty(readlink(`/proc/self/fd/${name}`)))));
  const tables = await Promise.all(["tcp", "tcp6"].map((name) => orEmpty(readFile(`/proc/self/net/${name}`, "utf8"))));
  const queues = new Map<string, number>();
  for (const line of tables.join("").split("\n")) {
    const [, , remote = "", , sizes = "", , , , , inode = ""] = line.trim().split(/\s+/);
    const port = parseInt(remote.split(":")[1] ?? "", 16);
    const bytes = parseInt(sizes, 16);
    if (bytes > 0 && ports.includes(port) && open.has(`socket:[${inode}]`)) queues.set(inode, bytes);
  }
  return queues;
}
