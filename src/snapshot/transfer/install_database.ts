/** Installs a downloaded database at a path where an application may already have created and opened one. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import { toCommandError } from "../../state/data_directory.ts";
import { retryDatabase } from "../../sqlite/driver/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { findTablesLosingData } from "../../sqlite/copy/content_digest.ts";
import { overwriteDatabase, readModificationTimes } from "../../sqlite/copy/online_copy.ts";
import { linkDurably } from "../../runtime/atomic_file.ts";
import { giveToDirectoryOwner } from "../../runtime/file_owner.ts";

/** Writes that are closer together than this may have the same modification time. */
const MTIME_RESOLUTION_MS = 20;

/**
 * Installs the database `downloaded` at `to`. An existing database is overwritten in place.
 * @throws MarmotError (refused) if the existing database contains data that the downloaded one lacks.
 */
export async function installDatabase(
  downloaded: string,
  to: string,
  runtime: Pick<Runtime, "clock" | "log">,
  signal: AbortSignal,
): Promise<void> {
  try {
    giveToDirectoryOwner(downloaded, runtime.log);
    // Replacing the file would leave an application that has it open writing to an unlinked file.
    while (!linkDurably(downloaded, to)) {
      const modifiedAt = readModificationTimes(to);
      await runtime.clock.sleep(MTIME_RESOLUTION_MS, signal);
      await requireNoDataLoss(downloaded, to, runtime, signal);
      if (await overwriteDatabase(downloaded, to, modifiedAt, signal)) return;
    }
  } catch (error) {
    throw toCommandError(to, error);
  }
}

/** Fails if an application that started early has written data that the installation would overwrite. */
async function requireNoDataLoss(
  downloaded: string,
  to: string,
  runtime: Pick<Runtime, "clock" | "log">,
  signal: AbortSignal,
): Promise<void> {
  const withRetry = <T>(read: () => T) => retryDatabase(read, to, runtime, signal);
  using incoming = openDatabase(downloaded, { readOnly: true });
  using existing = await withRetry(() => openDatabase(to, { readOnly: true }));
  const lost = await findTablesLosingData(existing, incoming, withRetry, () => runtime.clock.sleep(0, signal));
  if (lost.length === 0) return;
  throw new MarmotError(
    `Cannot install the cluster's database at ${to}: an application has written data there that the cluster does not ` +
      `have (${
        lost.join(", ")
      }). Move the file elsewhere, and start the application after this node, as \`marmot run\` does.`,
    EXIT.refused,
  );
}
