/** Turns the directories of `--files` into an auxiliary of the site. */
import { basename, resolve } from "node:path";
import { existsSync, realpathSync } from "node:fs";
import type { Config } from "../../config/options.ts";
import { untilAborted } from "../../core/async.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { CHANGED_PATHS_TABLE } from "../../core/table_filter.ts";
import { Directories } from "./directories.ts";
import { FileSync } from "./file_sync.ts";
import { openDirectoryEvents } from "./directory_events.ts";
import { getProcessSignalMemory } from "../../runtime/event_signal.ts";
import { createFileTables } from "./sqlite/file_tables.ts";
import { resolveDatabasePaths } from "../../state/database_paths.ts";
import { FILES_DATABASE, filesDatabasePath } from "../../state/site_file.ts";
import type { Auxiliary, AuxiliaryHooks } from "../../host/site_interface.ts";

/** Files that a stopping node cannot publish in this time are found by its next start. */
const FLUSH_TIMEOUT_MS = 2_000;

/** The options that describe the application's tables do not apply to Marmot's. */
const OVERRIDES: Auxiliary["overrides"] = {
  include: [],
  exclude: [CHANGED_PATHS_TABLE],
  patternRole: undefined,
  fixedColumns: ["*"],
  schema: "local",
  merge: undefined,
  ids: undefined,
  defaultIds: undefined,
  usesLease: false,
  virtualTables: false,
  backfill: false,
  wal: true,
};

/** @throws MarmotError (usage) if a directory cannot be used */
export function createFilesDatabase(
  main: string,
  others: readonly Auxiliary[],
  config: Config,
  runtime: Runtime,
): Auxiliary {
  if (config.shards > 1) {
    throw new MarmotError("Cannot use --files with several shards. Create the cluster with one shard.", EXIT.usage);
  }
  const { dbPath: mainPath, folder } = resolveDatabasePaths(main);
  const reserved = [mainPath, ...others.map(({ dbPath }) => dbPath), ...findLocalStore(config)];
  // Only a joining node is expected to lack a directory.
  const mayJoin = config.join !== undefined || config.peers.length > 0;
  const missing = mayJoin ? [] : config.files.filter((directory) => !existsSync(directory));
  const directories = new Directories(config.files, reserved);
  for (const directory of missing) {
    runtime.log.warn("created a missing directory of --files; check that the application uses it", { directory });
  }
  const dbPath = filesDatabasePath(folder);
  return {
    kind: "files",
    name: FILES_DATABASE,
    dbPath,
    directories: config.files.map((directory) => basename(resolve(directory))),
    overrides: OVERRIDES,
    create: () => createFileTables(dbPath),
    async attach(node, signal, siteLease): Promise<AuxiliaryHooks> {
      const events = openDirectoryEvents(getProcessSignalMemory());
      const isReadOnly = config.readOnly;
      const sync = new FileSync({
        ...runtime,
        directories,
        listed: others,
        node,
        siteLease,
        folder,
        events,
        isReadOnly,
      });
      await untilAborted(sync.start(), signal).catch((error) => sync.close().then(() => Promise.reject(error)));
      return createFileHooks(sync);
    },
  };
}

export function createFileHooks(sync: FileSync): AuxiliaryHooks {
  return {
    beforeConfirm: (lost) => sync.captureChanges(lost),
    afterCatchUp: (lost, bodyBytes, use) =>
      lost === undefined ? sync.applyChanges() : sync.readiness.admit(sync.prepareWork(lost, bodyBytes, use)),
    hasNewFiles: ({ since }) => sync.newFiles.hasChangedSince(since),
    createSavepoint: () => sync.createSavepoint(),
    isCaughtUp: () => sync.isApplied,
    stop: () => sync.stop(AbortSignal.timeout(FLUSH_TIMEOUT_MS)),
  };
}

/** A store inside a replicated directory would back up its own backups. */
function findLocalStore({ store }: Config): string[] {
  if (store === undefined) return [];
  const path = store.startsWith("file://") ? decodeURIComponent(URL.parse(store)?.pathname ?? store) : store;
  return [existsSync(path) ? realpathSync(path) : path];
}
