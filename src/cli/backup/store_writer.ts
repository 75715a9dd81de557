/** Stops commands on a cloned server, such as a copied cron job, from writing to the original's backup. */
import {
  isKnownWriter,
  otherWriterError,
  readWriter,
  recordWriter,
  removeWriter,
} from "../../parts/backup/stores/writer_record.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import { hasInternalTables, readMetadata } from "../../sqlite/catalog/internal_tables.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { retryDatabase } from "../../sqlite/driver/retry.ts";
import { findDatabase, formatNodeName, isRunning, toCommandError } from "../../state/data_directory.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import { connectNodeBroker } from "../commands/connect.ts";
import type { CommandContext } from "../commands/context.ts";
import { disconnectOnExit } from "../../nats/disposal.ts";

/**
 * Checks that this copy of the cluster may write to the store.
 * @param takeOver Make this copy the writer instead of failing.
 * @throws MarmotError (conflict) if another copy of the cluster is the store's writer
 */
export async function requireStoreWriter(context: CommandContext, store: Store, takeOver: boolean): Promise<void> {
  const { dbPath, runtime, signal } = context;
  const place = findDatabase(dbPath, false);
  const { cluster, node = "" } = await retryDatabase(() => readIdentity(place.dbPath), dbPath, runtime, signal).catch(
    (error) => {
      throw toCommandError(dbPath, error);
    },
  );
  if (cluster === undefined) return;
  const record = await readWriter(store, cluster, signal);
  if (record === undefined) return;
  const location = formatNodeName(place.dbPath);
  const broker = await connectIfRunning(context);
  if (broker === undefined) {
    // Snapshots must work without a broker. Only the location can identify a clone in that case.
    if (takeOver) await removeWriter(store, cluster, signal);
    else if (record.node === node && record.location !== location) throw otherWriterError(store, record);
    return;
  }
  await using _connection = disconnectOnExit(broker);
  const { registry } = broker;
  const writer = { session: bytesToHex(runtime.random.bytes(8)), counter: 1, node, location };
  if (takeOver) await recordWriter({ store, cluster, registry }, writer, record, signal);
  else if (!await isKnownWriter(registry, record)) throw otherWriterError(store, record);
}

/** Connects to the broker of a running node. Returns undefined if that is not possible. */
export async function connectIfRunning(
  { effective, dbPath, site, runtime, signal }: CommandContext,
): Promise<Broker | undefined> {
  if (!isRunning(findDatabase(dbPath, false))) return undefined;
  return await connectNodeBroker(effective, site, signal).catch((error) => {
    if (signal.aborted || !(error instanceof MarmotError)) throw error;
    runtime.log.debug("continuing without the broker", { reason: error.message });
    return undefined;
  });
}

function readIdentity(dbPath: string): { readonly cluster?: string; readonly node?: string } {
  using db = openDatabase(dbPath, { readOnly: true });
  return hasInternalTables(db) ? { cluster: readMetadata(db, "cluster"), node: readMetadata(db, "id") } : {};
}
