/** `marmot cluster take-over`: a node goes on with the cluster alone, when most of the brokers are gone for good. */
import { join } from "node:path";
import { EXIT, type ExitCode, MarmotError } from "../../core/errors.ts";
import { readMember } from "../../state/membership_file.ts";
import { othersOf } from "../../broker/autocluster/forced_takeover.ts";
import { findDatabase, lockPlace, makeFolder } from "../../state/data_directory.ts";
import { KEY_FILE } from "../../app/join_by_invitation.ts";

/** `marmot status` holds the place's lock for a moment, ms */
const LOCK_WAIT_MS = 500;

/** @throws MarmotError */
export async function takeOver(dbPath: string, force: boolean): Promise<string> {
  const place = findDatabase(dbPath, false);
  const { folder } = place;
  const isMember = readMember(folder) !== undefined;
  const others = await othersOf(folder, isMember ? join(folder, KEY_FILE) : undefined);
  if (others === undefined) {
    throw refused("this node runs no broker of a cluster. docs/TOPOLOGIES.md says what to do here");
  }
  const reached = await others.reached();
  if (reached.length > 0) {
    throw refused(
      `${
        reached.join(" and ")
      } can be reached. Start Marmot here and there: then the cluster has a majority, and goes on ` +
        "with all that it stored",
    );
  }
  makeFolder(place);
  const lock = lockPlace(place, LOCK_WAIT_MS);
  if (lock === undefined) throw refused(`Marmot runs on ${dbPath}. Stop it first`, EXIT.conflict);
  try {
    if (!force) {
      throw refused(
        `what only ${
          others.names.join(" and ")
        } had stored is lost by it, and these machines can't go on as they were if ` +
          "they come back. If they are gone for good, give --force",
      );
    }
    await others.leave();
  } finally {
    lock.release();
  }
  return `The broker of this node goes on alone, with all that it has stored. Start Marmot on ${dbPath} again. Nodes that ` +
    "knew this one come back by themselves; `marmot invite` lets new ones in.";
}

function refused(state: string, exitCode: ExitCode = EXIT.refused): MarmotError {
  return new MarmotError(`Cannot take over the cluster: ${state}.`, exitCode);
}
