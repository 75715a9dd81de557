/** `marmot diagnose`: writes a diagnostics file for bug reports. The file contains no rows or secrets. */
import { statSync, writeFileSync } from "node:fs";
import { arch, availableParallelism, freemem, platform, release, totalmem } from "node:os";
import { dirname, resolve } from "node:path";
import { printConfig } from "../../config/print.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { resolveBrokerDirectory } from "../../broker/server/cluster_topology.ts";
import { getBrokerFiles } from "../../broker/server/files.ts";
import { readFreeBytes } from "../../runtime/free_space.ts";
import { PRIVATE_FILE_MODE, readIfExists } from "../../runtime/files.ts";
import { DATABASE_FILE_SUFFIXES, findDatabase } from "../../state/data_directory.ts";
import { listNodes } from "../../cluster/node_directory.ts";
import { BUSY_TIMEOUT_MS, openDatabase } from "../../sqlite/driver/connection.ts";
import { describeDatabase } from "../../sqlite/catalog/diagnostics.ts";
import { readStatus } from "../../state/status.ts";
import { withBroker } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import { reportVersions } from "./version.ts";
import { type Report, toJson } from "./output.ts";

const DEFAULT_FILE_NAME = "marmot-diagnosis.json";
/** The number of lines to include from the end of the embedded broker's log. */
const MAX_LOG_LINES = 200;

/**
 * Writes the diagnostics file and returns instructions for the operator.
 * @throws MarmotError if the database does not exist or the file cannot be written
 */
export async function diagnose(
  context: CommandContext,
  to: string | undefined,
): Promise<Report> {
  const { effective, dbPath } = context;
  const place = findDatabase(dbPath, false);
  const path = resolve(to ?? DEFAULT_FILE_NAME);
  const report = {
    time: new Date().toISOString(),
    versions: reportVersions().text.split("\n"),
    machine: await collectSection(() => ({
      system: `${platform()} ${release()} ${arch()}`,
      cores: availableParallelism(),
      memory: { total: totalmem(), free: freemem() },
      disk: readFreeBytes(dirname(place.dbPath)),
    })),
    // The application's arguments may contain secrets that Marmot cannot recognize.
    configuration: printConfig(effective).split("\n").filter((line) => line !== "" && !line.startsWith("command = ")),
    files: DATABASE_FILE_SUFFIXES.map((suffix) => {
      const file = statSync(place.dbPath + suffix, { throwIfNoEntry: false });
      return file && { name: `database${suffix}`, bytes: file.size, mode: file.mode.toString(8), changed: file.mtime };
    }).filter((file) => file !== undefined),
    status: await collectSection(() => readStatus(dbPath)),
    nodes: await collectSection(() =>
      withBroker(context, (broker) => listNodes(broker, context.runtime, context.signal))
    ),
    database: await collectSection(() => {
      using db = openDatabase(place.dbPath, { readOnly: true, busyTimeoutMs: BUSY_TIMEOUT_MS });
      return describeDatabase(db, effective.config.rowidTables);
    }),
    broker_log: await collectSection(() =>
      readIfExists(getBrokerFiles(resolveBrokerDirectory(place.folder)).log)?.trimEnd().split("\n").slice(
        -MAX_LOG_LINES,
      )
    ),
  };
  try {
    writeFileSync(path, `${toJson(report)}\n`, { mode: PRIVATE_FILE_MODE, flag: to === undefined ? "w" : "wx" });
  } catch (cause) {
    const reason = errorMessage(cause);
    throw new MarmotError(`Cannot write ${path}: ${reason}. Choose another path with --to.`, EXIT.failure, { cause });
  }
  const text =
    `Wrote ${path}. It contains table, column and host names, but no rows or secrets. Review it, then attach ` +
    "it to your bug report along with Marmot's log.";
  return { text, json: { file: path } };
}

/** Collects one section of the report. A failure is recorded in the section, since it may be the bug being reported. */
async function collectSection(collect: () => unknown): Promise<unknown> {
  try {
    return await collect();
  } catch (error) {
    return { error: errorMessage(error) };
  }
}
