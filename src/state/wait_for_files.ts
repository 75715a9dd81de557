/** Waits, from outside the node's process, until the directories of `--files` and their database agree. */
import { statSync } from "node:fs";
import { join } from "node:path";
import { ProgressReporter } from "../core/progress.ts";
import { BACKLOG_INTERVAL_MS, describeBacklog, type FileBacklog, readBacklogReport } from "./file_backlog.ts";
import { formatPosition } from "../core/position.ts";
import { pollDatabase, readPosition, type WaitOptions } from "./position.ts";
import { blocksPath } from "./site_file.ts";

const countFiles = ({ unstored, unwritten, awaited }: FileBacklog) => unstored + unwritten + (awaited ?? 0);

/**
 * Waits for the changes so far, but not for later ones. It returns at once for any other database.
 * @throws MarmotError (failure) on timeout or if Marmot is not running
 */
export async function waitForFiles(dbPath: string, options: WaitOptions): Promise<void> {
  const { clock, log, signal } = options;
  const initial = readBacklogReport(dbPath);
  if (initial === undefined) return;
  let [report, total] = [initial, countFiles(initial.files)];
  using _progress = log && new ProgressReporter({ clock, log }, () => ({
    task: "waiting for uploads",
    amount: { unit: "files", done: total - countFiles(report.files), total },
  }));
  // The node must first notice the latest changes.
  await clock.sleep(2 * BACKLOG_INTERVAL_MS, signal);
  let [changedAt, steps] = [readLastBlockChange(dbPath), 0];
  let goal: number | undefined;
  await pollDatabase(dbPath, options, (db) => {
    const { files, unfinished } = report = readBacklogReport(dbPath) ?? report;
    total = Math.max(total, countFiles(files));
    if (!files.scanning && !files.behind) {
      if (unfinished === undefined || unfinished.first > (goal ??= unfinished.last)) return report;
    }
    // The blocks show the progress within a large file, or the position if its content is in chunks.
    if (readLastBlockChange(dbPath) !== changedAt) [changedAt, steps] = [readLastBlockChange(dbPath), steps + 1];
    const copied = steps === 0 ? "" : `, after ${steps} or more blocks`;
    return `${describeBacklog(files)}, at position ${formatPosition(readPosition(db))}${copied}`;
  });
}

/** Returns when a block was last added or removed, in milliseconds since the epoch, or 0 if there has been none. */
export function readLastBlockChange(filesPath: string): number {
  const folder = blocksPath(filesPath);
  const readTime = (group: string) => statSync(join(folder, group), { throwIfNoEntry: false })?.mtimeMs ?? 0;
  return Math.floor(Math.max(...[..."0123456789abcdef"].map(readTime)));
}
