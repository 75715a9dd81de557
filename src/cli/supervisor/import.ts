/** `marmot import`: gives all nodes the contents of a database file, and keeps the previous contents. */
import { mkdtempSync, realpathSync, statSync } from "node:fs";
import { basename, join } from "node:path";
import { ChannelClient } from "../../channel/client.ts";
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { formatCommand, formatCount, joinLines, quoteShellWord } from "../../core/format.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { syncDirectory } from "../../runtime/atomic_file.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { FileImport } from "../../sqlite/image/file_import.ts";
import { createOrdinaryCopy, findFileProblem } from "../../sqlite/copy/ordinary_file.ts";
import { COMMAND_BUSY_TIMEOUT_MS, openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import { findDatabase, isRunning } from "../../state/data_directory.ts";
import { waitUntilPublished } from "../../state/position.ts";
import { readProxyReport } from "../../state/proxy_report_file.ts";
import { readStatusFile } from "../../state/status.ts";
import type { CommandContext } from "../commands/context.ts";
import type { Report } from "../commands/output.ts";
import {
  commitUnlessLost,
  hasReplicatedSchema,
  inTransactions,
  pauseNodes,
  refuse,
  requireWritable,
  whilePaused,
} from "./maintenance.ts";
import { listImportNotes } from "./import_notes.ts";

const STALL_TIMEOUT_MS = 60_000;

export interface ImportRequest {
  readonly file: string;
  readonly dryRun: boolean;
}

export async function importFile(context: CommandContext, { file, dryRun }: ImportRequest): Promise<Report> {
  const { site, runtime, runtime: { clock, log } } = context;
  const [{ dbPath }, place] = [findDatabase(context.dbPath, false), findDatabase(site.main, false)];
  if (!isRunning(place)) throw refuse(dbPath, "Marmot is not running on it. Start it first");
  using db = openDatabase(dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS });
  const problem = findFileProblem(file, db) ??
    (realpathSync(file) === dbPath ? "it is the database itself" : undefined);
  if (problem !== undefined) {
    throw new MarmotError(
      `Cannot import ${file}: ${problem}. Use another file. No database has changed.`,
      EXIT.database,
    );
  }
  requireWritable([db], statSync(file).size);
  const usesLease = readStatusFile(place)?.lease !== undefined || readProxyReport(place) !== undefined;
  const prefersImage = usesLease && hasReplicatedSchema(db);
  if (dryRun) return describe(db, transaction(db, "DEFERRED", () => compare(db, file, prefersImage)));
  const { signal } = context;
  const write = () => applyWithUndo(db, compare(db, file, prefersImage), log);
  if (usesLease) {
    const node = new ChannelClient(place.folder, clock);
    const maintenance = { node, place, runtime, stop: signal };
    try {
      await pauseNodes(maintenance, { needsUnusedFiles: false });
      return await whilePaused(maintenance, [db], (lost) => commitUnlessLost(maintenance, [db], lost, write));
    } finally {
      node.close();
    }
  }
  const report = await inTransactions([db], write);
  log.info("imported the file on this node, which publishes it even if this command is interrupted");
  await waitUntilPublished(dbPath, { clock, signal, timeoutMs: STALL_TIMEOUT_MS, extendsOnProgress: true });
  return report;
}

function compare(db: Database, file: string, prefersImage: boolean): FileImport {
  const plan = new FileImport(db, realpathSync(file), prefersImage);
  if (plan.mayMigrate || plan.schemaChanges.length === 0) return plan;
  throw refuse(
    db.path,
    `${file} has other definitions of ${plan.schemaChanges.map(({ table }) => table).join(", ")}, and only a cluster ` +
      "with a replicated schema and one shard can import those. Migrate the cluster or the file until their schemas are equal",
  );
}

async function applyWithUndo(db: Database, plan: FileImport, log: Log): Promise<Report> {
  const { folder } = findDatabase(db.path, false);
  const kept = mkdtempSync(join(folder, "before-import-"));
  const copy = join(kept, basename(db.path));
  try {
    await createOrdinaryCopy(db, copy);
    [kept, folder].forEach(syncDirectory);
    plan.apply();
  } catch (error) {
    rmSync(kept, { recursive: true });
    throw error;
  }
  const undo = `${formatCommand("import", db.path)} ${quoteShellWord(copy)}`;
  log.info("saved the previous contents", { undo });
  return describe(db, plan, undo);
}

/** @param undo absent in a dry run */
function describe(db: Database, plan: FileImport, undo?: string): Report {
  const dryRun = undo === undefined;
  const { changed, schemaChanges } = plan;
  const lines = [
    `${dryRun ? "Would import" : "Imported"} the file. Rows differ in ${formatCount(changed.size, "table")}.`,
    ...[...changed].map(([table, rows]) => `  ${table}: ${formatCount(rows, "row")}`),
    ...schemaChanges.map(({ table, action }) => `Schema: ${action} ${table}`),
    ...dryRun ? [] : [`To undo the import, run: ${undo}`, "Delete that file when you no longer need it."],
  ];
  return {
    text: joinLines(lines),
    json: { dryRun, changed: Object.fromEntries(changed), schemaChanges, undo },
    notes: listImportNotes(db, findDatabase(db.path, false), plan, hasReplicatedSchema(db)),
  };
}
