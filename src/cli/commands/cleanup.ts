/** `marmot cleanup`: removes Marmot's tables and triggers from a database. */
import { existsSync } from "node:fs";
import process from "node:process";
import { ClusterPlanStore } from "../../broker/server/cluster_topology.ts";
import { getBrokerFiles } from "../../broker/server/files.ts";
import { readMemberFile } from "../../state/membership_file.ts";
import { errorMessage, MarmotError } from "../../core/errors.ts";
import { cleanUp, type CleanUpOptions, describeSettings, requirePublished } from "../../node/admin/cleanup.ts";
import { withDatabase } from "../../state/data_directory.ts";
import { selectStarted } from "../../state/site_file.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";
import { forWholeSite } from "./whole_site.ts";
import { formatCount, quoteShellWord } from "../../core/format.ts";
import { resolveDatabasePaths } from "../../state/database_paths.ts";

/** The main database stands for the whole site, whose other change logs would otherwise grow without a reader. */
export function cleanupSite(context: CommandContext, request: Omit<CleanUpOptions, "dbPath">): Promise<Report> {
  if (context.site.named !== undefined) return cleanup(context, request);
  // A partly removed site could not publish its pending changes.
  const auxiliaries = selectStarted(context.site).filter(({ dbPath }) => existsSync(dbPath));
  const all = auxiliaries.length === 0 || request.force ? [] : [context, ...auxiliaries];
  for (const { dbPath } of all) withDatabase(dbPath, {}, (db) => requirePublished(db, dbPath));
  return forWholeSite(context, (one) => cleanup(one, request));
}

async function cleanup({ dbPath, site }: CommandContext, request: Omit<CleanUpOptions, "dbPath">): Promise<Report> {
  const settings = describeReadableSettings(dbPath);
  const result = await cleanUp({ dbPath, ...request });
  const { removed, reverted } = result;
  const done = [
    ...removed.length === 0 ? [] : [`Removed ${formatCount(removed.length, "internal object")} from ${dbPath}.`],
    ...reverted ? [`Removed the AUTOINCREMENT that Marmot had added to ${formatCount(reverted.length, "table")}.`] : [],
  ];
  const text = done.join(" ") || "Nothing to remove.";
  const outcome = request.keepSettings
    ? "A new cluster on this database will keep these settings"
    : "These settings were removed too, so set them again if you start a new cluster on this database";
  const notes = settings.length === 0 ? [] : [`${outcome}: ${settings.join("; ")}.`];
  return { text, json: result, notes: [...notes, ...describeNextSteps(site)] };
}

function describeNextSteps({ main, auxiliaries }: CommandContext["site"]): string[] {
  const paths = [main, ...auxiliaries.filter(({ kind }) => kind === "application").map(({ dbPath }) => dbPath)];
  const folders = paths.filter((path) => existsSync(path)).map((path) => resolveDatabasePaths(path).folder)
    .filter((folder) => existsSync(folder)).map(quoteShellWord).join(" ");
  // PowerShell and cmd share no command that deletes directories.
  const removal = process.platform === "win32" ? `delete ${folders}` : `run \`rm -r ${folders}\``;
  return folders === "" ? [] : [
    `Your rows and backups remain, and so does ${folders}, with this node's keys and any embedded broker's history.`,
    "To replicate again, start Marmot with its usual command. A lone node starts afresh. A member rejoins if its rows " +
    "are unchanged, or if all nodes were cleaned and have the same rows.",
    `To remove Marmot for good, ${removal} once no other node needs this node's broker.`,
    ...describeMembership(resolveDatabasePaths(main).folder),
  ];
}

/** The other nodes do not learn of a cleanup. */
function describeMembership(folder: string): string[] {
  const forget = "If this node will not return, run `marmot forget DATABASE NODE` on another one, where " +
    "`marmot nodes DATABASE` shows its ID.";
  if (!existsSync(getBrokerFiles(new ClusterPlanStore(folder).path).store)) {
    return readMemberFile(folder) === undefined ? [] : [forget];
  }
  return [
    "This node has one of the cluster's brokers, and replication and backups need a majority of them. If fewer than " +
    "three nodes remain, run `marmot cluster shrink DATABASE` on one of them before you stop another or remove " +
    "that directory.",
    forget,
  ];
}

/** Cleanup is the last resort for damaged internal tables, so it must not depend on reading them. */
function describeReadableSettings(dbPath: string): string[] {
  try {
    return describeSettings(dbPath);
  } catch (error) {
    if (error instanceof MarmotError) throw error;
    return [`unknown, because they cannot be read (${errorMessage(error)})`];
  }
}
