/** Warns when the application seems to store its data where Marmot does not replicate it, or to repeat its jobs. */
import { existsSync, realpathSync } from "node:fs";
import { dirname, resolve, sep } from "node:path";
import { sleepUnlessAborted } from "../../core/async.ts";
import { errorMessage } from "../../core/errors.ts";
import type { ProblemCode } from "../../core/problems.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { alignDelay } from "../../core/ticks.ts";
import { UnlistedDatabases } from "./unlisted_databases.ts";
import { UnusedDatabases } from "./unused_databases.ts";
import type { Host } from "../../host/host.ts";
import type { Node } from "../../node/node.ts";

const SCAN_INTERVAL_MS = 5_000;
/** A large directory is scanned less often, so that the average cost does not grow. */
const DELAY_PER_FILE_MS = 20;
const MAX_NAMED_FILES = 5;
/** A few write requests may well need no database. */
const MIN_WRITE_REQUESTS = 20;

/**
 * Resolves after the first check, which must precede the application's start, and goes on until the signal is aborted.
 * @param files the directories of `--files`
 */
export async function watchForStrayWrites(
  { node, host }: { readonly node: Node; readonly host?: Host },
  files: readonly string[],
  runtime: Runtime,
  signal: AbortSignal,
): Promise<void> {
  const { clock, log } = runtime;
  const auxiliaries = host?.auxiliaries.filter(({ kind }) => kind === "application") ?? [];
  const listed = [node, ...auxiliaries].map(({ dbPath }) => dbPath);
  const unlisted = new UnlistedDatabases(listed, [...listed, ...files].map((path) => dirname(resolve(path))));
  const roots = files.map((directory) => realpathSync(directory) + sep);
  // `--files` stores a database like any other file, unless that has a data directory.
  const isStray = (path: string) => !roots.some((root) => path.startsWith(root)) || existsSync(`${path}-marmot`);
  const unused = new UnusedDatabases(listed, runtime);
  let hasPublished = false;
  const report = (code: ProblemCode, message: string, reason: string | undefined) => {
    const condition = node.problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
    if (reason === undefined) condition.clear();
    else condition.raise(reason, {}, code);
  };
  const check = async () => {
    report(
      "unlisted_database",
      "a database next to the site's is not replicated",
      describeFiles((await unlisted.scan()).filter(isStray)),
    );
    report("duplicate_jobs", "jobs seem to run more than once", describeJobs(host?.proxyReport?.duplicateJobTables));
    if (hasPublished) return;
    const writes = host?.proxyReport?.successfulWrites ?? 0;
    if (writes === 0) return;
    // Uploads do not count, because an application with a wrong database still stores them.
    const others = host?.runningAuxiliaries.filter(({ kind }) => kind === "application").map(({ node }) => node) ?? [];
    hasPublished = [node, ...others].some((one) => one.status().rows?.some(({ out }) => out > 0));
    if (hasPublished) unused.close();
    else if (unused.countUnexplained(writes) < MIN_WRITE_REQUESTS) return;
    const reason = `${MIN_WRITE_REQUESTS} or more write requests have succeeded without using ${listed.join(" or ")}`;
    report("unused_database", "the application may be using another database", hasPublished ? undefined : reason);
  };
  const tryCheck = () =>
    check().catch((error) => log.debug("cannot look for unlisted databases", { reason: errorMessage(error) }));
  const repeat = async () => {
    const getDelayMs = () => alignDelay(clock.now(), SCAN_INTERVAL_MS + DELAY_PER_FILE_MS * unlisted.scannedFiles);
    while (await sleepUnlessAborted(clock, getDelayMs(), signal)) await tryCheck();
    unused.close();
  };
  await tryCheck();
  void repeat();
}

function describeJobs(tables: readonly string[] = []): string | undefined {
  if (tables.length === 0) return undefined;
  const named = tables.map((table) => JSON.stringify(table)).join(", ");
  return `several nodes change the same rows of ${named} outside any request, so background jobs probably run more ` +
    "than once. Run the application with --exclusive, or disable its threads and run the jobs with " +
    "`marmot lock -- COMMAND`";
}

function describeFiles(paths: readonly string[]): string | undefined {
  if (paths.length === 0) return undefined;
  const named = paths.slice(0, MAX_NAMED_FILES).map((path) => JSON.stringify(path)).join(", ");
  const more = paths.length > MAX_NAMED_FILES ? ` and ${paths.length - MAX_NAMED_FILES} more` : "";
  return `SQLite files that the command does not list have changed: ${named}${more}`;
}
