/** Explains each wait and rejection of `decideStart`, with the way out. */
import { EXIT, MarmotError } from "../core/errors.ts";
import { formatCommand, formatMoveCommand, quoteShellWord } from "../core/format.ts";
import type { DatabasePaths } from "./database_paths.ts";
import { readSite } from "./site_file.ts";
import type { Rejection, Wait } from "./start_decision.ts";

/** The errors of the other rejections also occur outside a start, and are defined there. */
type ExplainedRejection = Exclude<
  Rejection,
  "reject: missing file" | "reject: other cluster" | "reject: not initial rows"
>;

/** @param detail the differing tables, or the ID of the node that a copy names */
export function rejectionError(rejection: ExplainedRejection, paths: DatabasePaths, detail = ""): MarmotError {
  const exitCode = rejection === "reject: in use" ? EXIT.conflict : EXIT.refused;
  return new MarmotError(describeRejection(rejection, paths, detail), exitCode);
}

function describeRejection(rejection: ExplainedRejection, { dbPath, folder }: DatabasePaths, detail: string): string {
  switch (rejection) {
    case "reject: in use":
      return `Cannot join with ${dbPath}: Marmot is already running on it. Use the invitation for a new node on ` +
        "another machine.";
    case "reject: runs own broker":
      return `Cannot join with ${dbPath}: this node already runs its own cluster's broker. Start it without --join, ` +
        "or first remove it from that cluster with `marmot cleanup`.";
    case "reject: runs other broker":
      return `Cannot join with ${dbPath}: this node runs one of another cluster's brokers. Join with a different ` +
        "file, or stop this node and move the database elsewhere, which leaves that cluster with one broker fewer.";
    case "reject: missing directory":
      return `Cannot start on ${dbPath}: its data directory ${folder} is missing or belongs to another node, so the ` +
        "other nodes of its cluster would be cut off. If you moved or renamed the database, do the same with its " +
        "directory. If the cluster still has a broker, use --join with a new invitation, or your --nats-url. " +
        "Otherwise start once with --start-over, which keeps the rows, and invite the other nodes again.";
    case "reject: leftover directory":
      return `Cannot start on ${dbPath}: the file is new, but ${folder} belongs to an earlier cluster whose other ` +
        `nodes are not running. ${describeReset(folder)} To get the earlier rows, start its other nodes first.`;
    case "reject: copied or moved":
      return `Cannot join with ${dbPath}: it has unpublished changes of node ${detail}. If the file is a copy, let ` +
        "that node publish them: start it first, or delete this file to download the database. If you moved the " +
        `node, move its data directory to ${folder} too, or run \`marmot forget DATABASE ${detail}\` on another ` +
        "node. Then start again, with a new invitation if `forget` has revoked this one.";
    case "reject: only copy":
      return `Cannot replicate ${dbPath}: it is not the file that this node replicated, and no other node has a copy. ` +
        `Stop Marmot. Then put that file back, or run \`${
          formatCommand("cleanup", dbPath)
        }\` to start afresh with this one.`;
    case "reject: different rows":
      return `Cannot replicate ${dbPath}: it differs from the cluster's current database (${detail}). ` +
        describeChoices(dbPath);
  }
}

export function describeWait(wait: Exclude<Wait, "wait for broker">, { dbPath, folder }: DatabasePaths): string {
  switch (wait) {
    case "wait for cleaned nodes":
      return "the file has missed changes, and the other nodes may be starting with a copy of it.";
    case "wait for equal rows":
      return "all nodes were cleaned, and their rows differ. To give all nodes this file's rows, stop them and their " +
        `applications, run \`${formatCommand("cleanup", readSite(dbPath).main)}\` on each, copy this file over ` +
        "theirs, and start them again.";
    case "wait for peer":
      return `no other node is running. Start the other nodes. ${describeReset(folder)}`;
  }
}

export function describeReset(folder: string): string {
  return `To start a new cluster, delete ${folder} and the data directories of the other nodes.`;
}

function describeChoices(dbPath: string): string {
  const [kept, move] = [quoteShellWord(`${dbPath}.kept`), formatMoveCommand(dbPath, `${dbPath}.kept`)];
  return `To take the cluster's rows, stop the application, run \`${move}\` (likewise for any -wal ` +
    "file), and start Marmot again. To give all nodes this file's rows, do the same, and then run " +
    `\`${formatCommand("import", dbPath)} ${kept}\`. To keep the rows of both, take the cluster's, and then ` +
    `follow "Copy back the rows" in docs/operate/copy-back.md with ${kept}.`;
}
