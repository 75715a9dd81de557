/** Stops commands on a cloned server, such as a copied cron job, from writing to the original's backup. */
import {
  isKnownWriter,
  otherWriterError,
  readWriter,
  recordWriter,
  removeWriter,
} from "../../backup/stores/writer_record.ts";
import { MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import { hasOwnTables, readFact } from "../../sqlite/catalog/internal_tables.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { retryDatabase } from "../../sqlite/driver/retry.ts";
import { commandProblem, findDatabase, holderOf, isRunning } from "../../state/data_directory.ts";
import { hex } from "../../wire/bytes.ts";
import { connectOwnBroker } from "./connect.ts";
import type { Asking } from "./nodes.ts";

/**
 * Checks that this copy of the cluster may write to the store.
 * @param takeOver Make this copy the writer instead of failing.
 * @throws MarmotError (conflict) if another copy of the cluster is the store's writer
 */
export async function requireStoreWriter(context: Asking, store: Store, takeOver: boolean): Promise<void> {
  const { effective, dbPath, runtime, signal } = context;
  const place = findDatabase(dbPath, false);
  const { cluster, node = "" } = await retryDatabase(() => readIdentity(place.dbPath), dbPath, runtime, signal).catch(
    (error) => {
      throw commandProblem(dbPath, error);
    },
  );
  if (cluster === undefined) return;
  const record = await readWriter(store, cluster, signal);
  if (record === undefined) return;
  const location = holderOf(place);
  const broker = !isRunning(place) ? undefined : await connectOwnBroker(effective, dbPath, signal).catch((error) => {
    if (signal.aborted || !(error instanceof MarmotError)) throw error;
    runtime.log.debug("checking the store's writer without the broker", { reason: error.message });
    return undefined;
  });
  if (broker === undefined) {
    // Snapshots must work without a broker. Only the location can identify a clone in that case.
    if (takeOver) await removeWriter(store, cluster, signal);
    else if (record.node === node && record.location !== location) throw otherWriterError(store, record);
    return;
  }
  try {
    const { registry } = broker;
    const writer = { session: hex(runtime.random.bytes(8)), counter: 1, node, location };
    if (takeOver) await recordWriter({ store, cluster, registry }, writer, record, signal);
    else if (!await isKnownWriter(registry, record)) throw otherWriterError(store, record);
  } finally {
    await broker.close();
  }
}

function readIdentity(dbPath: string): { readonly cluster?: string; readonly node?: string } {
  const db = openDatabase(dbPath, { readOnly: true });
  try {
    return hasOwnTables(db) ? { cluster: readFact(db, "cluster"), node: readFact(db, "id") } : {};
  } finally {
    db.close();
  }
}
