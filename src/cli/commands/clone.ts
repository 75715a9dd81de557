/** `marmot clone`: creates the database for a new node from a local database or from the cluster. */
import { statSync } from "node:fs";
import { connectServer } from "../../app/broker_provider.ts";
import { resolveDatabasePaths } from "../../state/database_paths.ts";
import { requireBothOperands } from "../../app/resolve_config.ts";
import { cloneDatabase } from "../../snapshot/clone.ts";
import { cloneMember } from "../../snapshot/transfer/clone_from_cluster.ts";
import { allocateClonePartition, type PartitionAssignment } from "../../cluster/id_allocator.ts";
import { errorMessage } from "../../core/errors.ts";
import { formatBytes } from "../../core/format.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import { connectNodeBroker, SILENT_LOG } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";
import { describeOmissions } from "../../snapshot/manifest.ts";
import { checkDestination } from "../../snapshot/download.ts";
import { isEmptyFile } from "../../state/data_directory.ts";
import { disconnectOnExit } from "../../nats/disposal.ts";

const TOKEN_BYTES = 8;

export async function clone(context: CommandContext, to: string): Promise<Report> {
  const { effective, runtime: { log, clock }, signal } = context;
  if (effective.config.dbPath === undefined && effective.config.natsUrl.length > 0) return await download(context, to);
  requireBothOperands(effective, to, "a source and a destination database, as in `marmot clone app.db other.db`");
  const lane = () => reservePartition(context);
  await cloneDatabase({ from: context.dbPath, to, log, clock, signal, lane, failsIfBlocked: true });
  return { text: "", json: { to, bytes: statSync(to).size } };
}

async function download({ effective, runtime, signal }: CommandContext, to: string): Promise<Report> {
  const { dbPath } = resolveDatabasePaths(to);
  if (!isEmptyFile(dbPath)) checkDestination(dbPath, false);
  const broker = await connectServer(effective, runtime.log, signal);
  await using _connection = disconnectOnExit(broker);
  const manifest = await cloneMember(broker, dbPath, runtime, signal);
  const { bytes, emptied, behind } = manifest;
  const text = [`Created ${to}: ${formatBytes(bytes)}.`, ...describeOmissions(manifest)].join("\n");
  return { text, json: { to, bytes, emptied, behind } };
}

/** Reserves an ID partition. Returns undefined if no broker is known or the request fails. A failure is logged. */
async function reservePartition(
  { effective, site, runtime: { log }, signal }: CommandContext,
): Promise<PartitionAssignment | undefined> {
  const runtime = systemRuntime(SILENT_LOG);
  try {
    const broker = await connectNodeBroker(effective, site, signal);
    if (broker === undefined) return undefined;
    await using _connection = disconnectOnExit(broker);
    return await allocateClonePartition(
      broker.registry,
      runtime,
      bytesToHex(runtime.random.bytes(TOKEN_BYTES)),
      signal,
    );
  } catch (error) {
    signal.throwIfAborted();
    log.warn("cannot reserve an ID partition for the clone", {
      reason: errorMessage(error),
    });
    return undefined;
  }
}
