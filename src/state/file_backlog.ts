/** Tells commands about the files of `--files` that are only on the disk, or not on it yet. No change log has them. */
import { formatCount } from "../core/format.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { readReportFile } from "../runtime/files.ts";

/** How often the node updates the report, if it has changed. */
export const BACKLOG_INTERVAL_MS = 200;

export interface FileBacklog {
  /** The node is still listing directories, so the counts are too low. */
  readonly scanning: boolean;
  /** The local files and deletions that are not in the database. */
  readonly unstored: number;
  /** The rows whose files are not on the disk. */
  readonly unwritten: number;
  /** While the node joins, the files that other nodes have yet to store. Otherwise null. */
  readonly awaited: number | null;
  /** True if that is more than the work in progress of a busy site. */
  readonly behind: boolean;
}

export interface BacklogReport {
  readonly files: FileBacklog;
  /** When the first and the last unfinished change happened, by the node's monotonic clock. */
  readonly unfinished?: { readonly first: number; readonly last: number } | undefined;
}

const reportPath = (dbPath: string) => `${dbPath}-marmot/backlog.json`;

/** Returns undefined for every database but that of `--files`. */
export function readBacklogReport(dbPath: string): BacklogReport | undefined {
  return readReportFile<BacklogReport>(reportPath(dbPath));
}

export function writeBacklogReport(dbPath: string, report: BacklogReport): void {
  writeFileAtomic(reportPath(dbPath), JSON.stringify(report), { sync: false });
}

export function describeBacklog({ scanning, unstored, unwritten, awaited, behind }: FileBacklog): string {
  return [
    ...scanning ? ["scanning the directories"] : [],
    ...unstored > 0 ? [`${formatCount(unstored, "file")} left to store`] : [],
    ...unwritten > 0 ? [`${formatCount(unwritten, "file")} left to write`] : [],
    ...awaited ? [`waiting for ${formatCount(awaited, "file")} that only another node has`] : [],
  ].join(", ") || (behind ? "catching up" : "up to date");
}
