/** `marmot cluster take-over`: continues with only this node's broker after the permanent loss of a majority. */
import { join } from "node:path";
import { EXIT, type ExitCode, MarmotError } from "../../core/errors.ts";
import { readMemberFile } from "../../state/membership_file.ts";
import { planTakeover } from "../../broker/autocluster/forced_takeover.ts";
import { createDataDirectory, findDatabase, tryLockNode } from "../../state/data_directory.ts";
import { KEY_FILE } from "../../app/join_by_invitation.ts";

/** How long to wait for the data directory's lock, which `marmot status` holds briefly. */
const LOCK_TIMEOUT_MS = 500;

/**
 * Converts this node's broker into a standalone broker and returns the text to print.
 * @throws MarmotError if another broker is reachable, Marmot is running on the database, or `force` is not set
 */
export async function takeOver(dbPath: string, force: boolean): Promise<string> {
  const place = findDatabase(dbPath, false);
  const { folder } = place;
  const isMember = readMemberFile(folder) !== undefined;
  const others = await planTakeover(folder, isMember ? join(folder, KEY_FILE) : undefined);
  if (others === undefined) {
    throw takeoverError(
      "this node does not run one of a cluster's brokers. See docs/operate/recover.md for other ways to recover",
    );
  }
  const reachable = await others.findReachablePeers();
  if (reachable.length > 0) {
    throw takeoverError(
      `${reachable.join(" and ")} can still be reached. Start Marmot there and on this node: the cluster ` +
        "will regain its majority and keep all of its data",
    );
  }
  createDataDirectory(place);
  const lock = tryLockNode(place, LOCK_TIMEOUT_MS);
  if (lock === undefined) throw takeoverError(`Marmot is running on ${dbPath}. Stop it first`, EXIT.conflict);
  try {
    if (!force) {
      throw takeoverError(
        `changes stored only on ${others.peerNames.join(" and ")} would be lost, and those machines could not rejoin ` +
          "with their current state. If they are permanently lost, use --force",
      );
    }
    await others.execute();
  } finally {
    lock.release();
  }
  return `This node's broker is now standalone and has kept its data. Restart Marmot on ${dbPath}. Nodes that know ` +
    "this node will reconnect automatically. Use `marmot invite` to add new nodes.";
}

function takeoverError(reason: string, exitCode: ExitCode = EXIT.refused): MarmotError {
  return new MarmotError(`Cannot take over the cluster: ${reason}.`, exitCode);
}
