/** Installs a downloaded database at a path where an application may already have created and opened one. */
import { existsSync, linkSync, renameSync } from "node:fs";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { commandProblem } from "../../state/data_directory.ts";
import { retryDatabase } from "../../sqlite/driver/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { findLost } from "../../sqlite/copy/content_digest.ts";
import { fillDatabase, lastWritten } from "../../sqlite/copy/online_copy.ts";

/** Writes that are closer together than this may have the same modification time. */
const ONE_MOMENT_MS = 20;

/**
 * Installs the database `downloaded` at `to`. An existing database is overwritten in place.
 * @throws MarmotError (refused) if the existing database contains data that the downloaded one lacks.
 */
export async function putDatabase(
  fetched: string,
  to: string,
  runtime: Pick<Runtime, "clock" | "log">,
  signal: AbortSignal,
): Promise<void> {
  try {
    while (!putIfFree(fetched, to)) {
      const seen = lastWritten(to);
      await runtime.clock.sleep(ONE_MOMENT_MS, signal);
      await requireNothingLost(fetched, to, runtime, signal);
      if (await fillDatabase(fetched, to, seen, signal)) return;
    }
  } catch (error) {
    throw commandProblem(to, error);
  }
}

/**
 * Links or moves the file to `to`, and returns false if `to` exists. Replacing the file would leave an application that
 * has it open writing to an unlinked file.
 */
function putIfFree(fetched: string, to: string): boolean {
  try {
    linkSync(fetched, to);
    return true;
  } catch {
    if (existsSync(to)) return false;
    // The file system does not support hard links.
    renameSync(fetched, to);
    return true;
  }
}

/** Fails if an application that started early has written data that the installation would overwrite. */
async function requireNothingLost(
  fetched: string,
  to: string,
  runtime: Pick<Runtime, "clock" | "log">,
  signal: AbortSignal,
): Promise<void> {
  const possible = <T>(read: () => T) => retryDatabase(read, to, runtime, signal);
  const there = openDatabase(fetched, { readOnly: true });
  const here = await possible(() => openDatabase(to, { readOnly: true }));
  const lost = await findLost(here, there, possible, () => runtime.clock.sleep(0, signal)).finally(() => {
    for (const db of [here, there]) db.close();
  });
  if (lost.length === 0) return;
  throw new MarmotError(
    `Cannot install the cluster's database at ${to}: an application has written data there that the cluster does not ` +
      `have (${
        lost.join(", ")
      }). Move the file elsewhere, and start the application after this node, as \`marmot run\` does.`,
    EXIT.refused,
  );
}
