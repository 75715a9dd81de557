/** Puts the database of the cluster where an application may have made one meanwhile, and may have it open. */
import { existsSync, linkSync, renameSync } from "node:fs";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { commandProblem } from "../../state/data_directory.ts";
import { retryDatabase } from "../../sqlite/driver/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { findLost } from "../../sqlite/copy/content_digest.ts";
import { fillDatabase, lastWritten } from "../../sqlite/copy/online_copy.ts";

/** Two writes of one moment may have the same time, ms */
const ONE_MOMENT_MS = 20;

/** @throws MarmotError (refused) when an application has written there what the cluster does not have */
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

/** An application that waits for the file may have made it, and have it open: it would go on with one that has no name. */
function putIfFree(fetched: string, to: string): boolean {
  try {
    linkSync(fetched, to);
    return true;
  } catch {
    if (existsSync(to)) return false;
    // a file system without links
    renameSync(fetched, to);
    return true;
  }
}

/** An application that did not wait has made its tables meanwhile, and may have written more. */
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
    `Cannot bring the database of the cluster to ${to}: an application has written there meanwhile what the cluster does not ` +
      `have (${
        lost.join(", ")
      }). Move that file away, and let the application start after this node, as \`marmot run\` does.`,
    EXIT.refused,
  );
}
