/** `marmot diagnose`: all that a bug report needs, in one file. No rows, and no secrets. */
import { statSync, writeFileSync } from "node:fs";
import { arch, availableParallelism, freemem, platform, release, totalmem } from "node:os";
import { dirname, resolve } from "node:path";
import { printConfig } from "../../config/print.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { brokerFolder } from "../../broker/server/cluster_topology.ts";
import { brokerFiles } from "../../broker/server/files.ts";
import { freeBytes } from "../../broker/server/disk_space.ts";
import { DATABASE_FILES, findDatabase, readIfThere } from "../../state/data_directory.ts";
import { listNodes } from "../../cluster/node_directory.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { describeDatabase } from "../../sqlite/catalog/diagnostics.ts";
import { readStatus } from "../../state/status.ts";
import { type Asking, withBroker } from "./nodes.ts";
import { versionText } from "./version.ts";

const NAME = "marmot-diagnosis.json";
const BUSY_TIMEOUT_MS = 5_000;
/** The end of the embedded broker's log, lines */
const LOG_LINES = 200;
/** For its owner: names of tables and machines are in it */
const FILE_MODE = 0o600;

/** @returns what to do with it. @throws MarmotError when the database is not there, or the file can't be written */
export async function diagnose(asking: Asking, to: string | undefined, toJson: (value: unknown) => string) {
  const { effective, dbPath } = asking;
  const place = findDatabase(dbPath, false);
  const path = resolve(to ?? NAME);
  const report = {
    time: new Date().toISOString(),
    versions: versionText().split("\n"),
    machine: await found(async () => {
      const memory = { total: totalmem(), free: freemem() };
      return {
        system: `${platform()} ${release()} ${arch()}`,
        cores: availableParallelism(),
        memory,
        disk: await freeBytes(dirname(place.dbPath)),
      };
    }),
    configuration: printConfig(effective).split("\n").filter((line) => line !== ""),
    files: DATABASE_FILES.map((suffix) => {
      const file = statSync(place.dbPath + suffix, { throwIfNoEntry: false });
      return file && { name: `database${suffix}`, bytes: file.size, mode: file.mode.toString(8), changed: file.mtime };
    }).filter((file) => file !== undefined),
    status: await found(() => readStatus(dbPath)),
    nodes: await found(() => withBroker(asking, (broker) => listNodes(broker, asking.runtime, asking.signal))),
    database: await found(() => {
      const db = openDatabase(place.dbPath, { readOnly: true, busyTimeoutMs: BUSY_TIMEOUT_MS });
      try {
        return describeDatabase(db, effective.config.rowidTables);
      } finally {
        db.close();
      }
    }),
    broker_log: await found(() =>
      readIfThere(brokerFiles(brokerFolder(place.folder)).log)?.trimEnd().split("\n").slice(-LOG_LINES)
    ),
  };
  try {
    writeFileSync(path, `${toJson(report)}\n`, { mode: FILE_MODE, flag: to === undefined ? "w" : "wx" });
  } catch (cause) {
    const reason = errorMessage(cause);
    throw new MarmotError(`Cannot write ${path}: ${reason}. Give another path with --to.`, EXIT.failure, { cause });
  }
  return `Wrote ${path}. It has no rows and no secrets, but names of tables, columns and machines: look through it, and add it ` +
    "to your report together with what Marmot has logged.";
}

/** What is broken is the reason for the report: it must not end it. */
async function found(look: () => unknown): Promise<unknown> {
  try {
    return await look();
  } catch (error) {
    return { error: errorMessage(error) };
  }
}
