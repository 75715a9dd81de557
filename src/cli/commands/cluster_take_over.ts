/** `marmot cluster take-over`: continues with only this node's broker after the permanent loss of a majority. */
import { join } from "node:path";
import { EXIT, type ExitCode, MarmotError } from "../../core/errors.ts";
import { readMember } from "../../state/membership_file.ts";
import { othersOf } from "../../broker/autocluster/forced_takeover.ts";
import { findDatabase, lockPlace, makeFolder } from "../../state/data_directory.ts";
import { KEY_FILE } from "../../app/join_by_invitation.ts";

/** How long to wait for the data directory's lock, which `marmot status` holds briefly. */
const LOCK_WAIT_MS = 500;

/**
 * Converts this node's broker into a standalone broker and returns the text to print.
 * @throws MarmotError if another broker is reachable, Marmot is running on the database, or `force` is not set
 */
export async function takeOver(dbPath: string, force: boolean): Promise<string> {
  const place = findDatabase(dbPath, false);
  const { folder } = place;
  const isMember = readMember(folder) !== undefined;
  const others = await othersOf(folder, isMember ? join(folder, KEY_FILE) : undefined);
  if (others === undefined) {
    throw refused(
      "this node does not run one of a cluster's brokers. See docs/guides/topologies.md for other ways to recover",
    );
  }
  const reached = await others.reached();
  if (reached.length > 0) {
    throw refused(
      `${reached.join(" and ")} can still be reached. Start Marmot there and on this node: the cluster ` +
        "will regain its majority and keep all of its data",
    );
  }
  makeFolder(place);
  const lock = lockPlace(place, LOCK_WAIT_MS);
  if (lock === undefined) throw refused(`Marmot is running on ${dbPath}. Stop it first`, EXIT.conflict);
  try {
    if (!force) {
      throw refused(
        `changes stored only on ${others.names.join(" and ")} would be lost, and those machines could not rejoin ` +
          "with their current state. If they are permanently lost, use --force",
      );
    }
    await others.leave();
  } finally {
    lock.release();
  }
  return `This node's broker is now standalone and has kept its data. Restart Marmot on ${dbPath}. Nodes that know ` +
    "this node will reconnect automatically. Use `marmot invite` to add new nodes.";
}

function refused(state: string, exitCode: ExitCode = EXIT.refused): MarmotError {
  return new MarmotError(`Cannot take over the cluster: ${state}.`, exitCode);
}
