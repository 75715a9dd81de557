/** Fetches and checks the blocks that a restored database of `--files` names. */
import { link, readFile, utimes } from "node:fs/promises";
import { dirname } from "node:path";
import type { Broker } from "../../../core/broker_interface.ts";
import type { Runtime } from "../../../core/runtime_interface.ts";
import { EXIT, MarmotError } from "../../../core/errors.ts";
import { formatCount } from "../../../core/format.ts";
import { ProgressReporter } from "../../../core/progress.ts";
import { createDirectoryDurably, syncDirectory } from "../../../runtime/atomic_file.ts";
import { readFreeBytes } from "../../../runtime/free_space.ts";
import { CHUNK_BYTES, FileTables } from "../../uploads/sqlite/file_tables.ts";
import { sha256Hex } from "../../../core/sha256.ts";
import { BLOCK_BYTES, BlockStore } from "../../uploads/block_store.ts";
import type { TransferContext } from "../../../snapshot/chunks.ts";
import { RESERVED_BYTES } from "../../../snapshot/create.ts";
import { listBlocks } from "../snapshot/block_backup.ts";
import { forEachBlock, StoredBlocks } from "../snapshot/stored_blocks.ts";
import { BlockPeers, countRequiredCopies } from "../../uploads/block_peers.ts";
import { listNodes } from "../../../cluster/node_directory.ts";
import { retryBroker } from "../../../core/retry.ts";

const MAX_NAMED_FILES = 5;
const SHARE_POLL_INTERVAL_MS = 250;
const SHARE_STALL_MS = 60_000;

/** Returns the blocks for which `obtain` fails. */
async function obtainBlocks(
  digests: ReadonlySet<string>,
  context: TransferContext,
  obtain: (digest: string, stored: StoredBlocks) => Promise<boolean>,
): Promise<Set<string>> {
  const [stored, missing] = [new StoredBlocks(context.store, context.signal), new Set<string>()];
  let done = 0;
  const describe = () => ({ task: "reading uploads", detail: `${done} of ${digests.size} blocks` });
  using _progress = new ProgressReporter(context, describe);
  await forEachBlock(digests, context.signal, async (digest) => {
    if (!await obtain(digest, stored)) missing.add(digest);
    done++;
  });
  return missing;
}

/** Puts the blocks next to the database. Returns a description of the files that lack some, if there are any. */
export async function downloadBlocks(
  filesPath: string,
  context: TransferContext,
  digests: ReadonlySet<string> = listBlocks(filesPath),
): Promise<string | undefined> {
  const local = new BlockStore(filesPath);
  const missing = await obtainBlocks(digests, context, async (digest, stored) => {
    if (await local.read(digest) !== undefined) return true;
    const data = await stored.read(digest);
    if (data !== undefined) await writeBlock(local, digest, data);
    return data !== undefined;
  });
  return describeMissing(filesPath, missing);
}

/** Like `downloadBlocks`, but it keeps nothing. A missing or damaged block is stored again if this node has it. */
export async function verifyBlocks(
  filesPath: string,
  livePath: string,
  context: TransferContext,
): Promise<string | undefined> {
  const missing = await obtainBlocks(listBlocks(filesPath), context, async (digest, stored) => {
    if (await stored.read(digest) !== undefined) return true;
    const data = await new BlockStore(livePath).read(digest);
    if (data !== undefined) await stored.write(digest, data);
    return false;
  });
  return describeMissing(filesPath, missing);
}

/**
 * Like `downloadBlocks`, for a rollback. `pastPath` must have a directory of its own, because the node removes the
 * blocks that no row names yet. Hand them over with `shareBlocks` just before writing the rows.
 */
export async function stageBlocks(
  pastPath: string,
  livePath: string,
  context: TransferContext,
): Promise<string | undefined> {
  await linkBlocks(listBlocks(pastPath), livePath, pastPath);
  using live = new FileTables(livePath);
  if (live.isUpgraded) await convertChunks(pastPath, live, context.signal);
  return await downloadBlocks(pastPath, context);
}

/**
 * Gives the staged blocks to the node, and waits until they would survive its loss.
 * @throws MarmotError (refused) if the running nodes stop taking them
 */
export async function shareBlocks(
  pastPath: string,
  livePath: string,
  broker: Broker,
  { runtime, signal }: { readonly runtime: Runtime; readonly signal: AbortSignal },
): Promise<void> {
  const { clock, log } = runtime;
  await linkBlocks(listBlocks(pastPath), pastPath, livePath);
  const digests = [...listBlocks(pastPath).difference(listBlocks(livePath))];
  if (digests.length === 0) return;
  const nodes = await listNodes(broker, runtime, signal);
  const required = Math.min(countRequiredCopies(nodes.length), nodes.filter(({ state }) => state === "runs").length);
  if (required < countRequiredCopies(nodes.length)) {
    log.warn("the restored uploads have fewer copies until the stopped nodes return; the store keeps them too");
  }
  using peers = new BlockPeers(broker, runtime, signal);
  let [left, advancedAt] = [digests.length, clock.now()];
  using _progress = new ProgressReporter(runtime, () => ({ task: "sharing uploads", detail: `${left} blocks left` }));
  for (; clock.now() - advancedAt < SHARE_STALL_MS; await clock.sleep(SHARE_POLL_INTERVAL_MS, signal)) {
    const answers = [...(await retryBroker(() => peers.poll("offer", digests, required), clock, signal)).values()];
    const { length } = digests.filter((digest) => answers.filter(({ held }) => held.has(digest)).length < required);
    if (length === 0) return;
    if (length < left) [left, advancedAt] = [length, clock.now()];
  }
  const reason = "the other nodes do not take the restored uploads. Check their disks with `marmot nodes`";
  throw new MarmotError(`Cannot restore the cluster: ${reason}.`, EXIT.refused);
}

/** Gives one database those of the blocks that another one has, and restarts the time until their removal. */
async function linkBlocks(digests: Iterable<string>, fromPath: string, toPath: string): Promise<void> {
  const [from, to, now] = [new BlockStore(fromPath), new BlockStore(toPath), new Date()];
  const folders = new Set<string>();
  for (const digest of digests) {
    if (!from.has(digest)) continue;
    const [source, target] = [from.locate(digest), to.locate(digest)];
    createDirectoryDurably(dirname(target));
    folders.add(dirname(target));
    // Some file systems have no hard links.
    if (!to.has(digest)) await link(source, target).catch(async () => await to.write(digest, await readFile(source)));
    await utimes(target, now, now);
  }
  for (const folder of folders) syncDirectory(folder);
}

/** A rollback to files format 1 would otherwise send the content of every file through the stream, changed or not. */
async function convertChunks(pastPath: string, live: FileTables, signal: AbortSignal): Promise<void> {
  using past = new FileTables(pastPath);
  const [staged, buffer] = [new BlockStore(pastPath), new Uint8Array(BLOCK_BYTES)];
  for (const [path, version] of past.listVersions()) {
    const { size } = past.find(path)!;
    if (size <= CHUNK_BYTES || past.findBlocks(version) !== undefined) continue;
    const digests: string[] = [];
    for (let offset = 0; offset < size; offset += BLOCK_BYTES) {
      signal.throwIfAborted();
      const data = buffer.subarray(0, size - offset);
      if (!past.readChunks(version, offset, data)) break;
      const digest = sha256Hex(data);
      await linkBlocks([digest], live.path, pastPath);
      if (await staged.read(digest) === undefined) await writeBlock(staged, digest, data);
      digests.push(digest);
    }
    if (digests.length * BLOCK_BYTES < size) continue;
    while (past.deleteChunks(version)) signal.throwIfAborted();
    past.putBlocks(version, digests);
  }
}

async function writeBlock(local: BlockStore, digest: string, data: Uint8Array): Promise<void> {
  if (readFreeBytes(dirname(local.folder)) >= RESERVED_BYTES) return await local.write(digest, data);
  const reason = "the disk is nearly full. Free some space and try again.";
  throw new MarmotError(`Cannot restore the uploads to ${local.folder}: ${reason}`, EXIT.failure);
}

function describeMissing(filesPath: string, missing: ReadonlySet<string>): string | undefined {
  if (missing.size === 0) return undefined;
  using tables = new FileTables(filesPath);
  const lacksBlocks = (version: string) => tables.findBlocks(version)?.some((digest) => missing.has(digest));
  const paths = [...tables.listVersions()].filter(([, version]) => lacksBlocks(version)).map(([path]) => path);
  if (paths.length === 0) return undefined;
  const names = paths.slice(0, MAX_NAMED_FILES).map((path) => JSON.stringify(path)).join(", ");
  return `the content of ${formatCount(paths.length, "file")} is missing or damaged in the store, including ${names}`;
}
