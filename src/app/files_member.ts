/** Turns the directories of `--files` into a member of the site. */
import { existsSync, realpathSync } from "node:fs";
import { join } from "node:path";
import type { Config } from "../config/options.ts";
import { untilAborted } from "../core/async.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { CHANGED_PATHS_TABLE } from "../core/table_filter.ts";
import { Directories } from "../files/directories.ts";
import { FileMirror } from "../files/mirror.ts";
import type { MemberHooks } from "../node/site_lease.ts";
import { openDirectoryEvents } from "../runtime/directory_events.ts";
import { createFileTables } from "../sqlite/files/file_tables.ts";
import { resolveDatabasePaths } from "./join_by_invitation.ts";
import type { SiteMember } from "./site_member.ts";

/** No database of the application can have this name. */
export const FILES_MEMBER = "--files";
/** Files that a stopping node cannot publish in this time are found by its next start. */
const FLUSH_TIMEOUT_MS = 2_000;

/** The options that describe the application's tables do not apply to Marmot's. */
const OVERRIDES: SiteMember["overrides"] = {
  include: [],
  exclude: [CHANGED_PATHS_TABLE],
  fixedColumns: ["*"],
  schema: "local",
  merge: undefined,
  virtualTables: false,
  backfill: false,
  wal: true,
};

/** @throws MarmotError (usage) if a directory cannot be used */
export function createFilesMember(
  main: string,
  others: readonly SiteMember[],
  config: Config,
  runtime: Runtime,
): SiteMember {
  if (config.shards > 1) {
    throw new MarmotError("Cannot use --files with several shards. Create the cluster with one shard.", EXIT.usage);
  }
  const { dbPath: mainPath, folder } = resolveDatabasePaths(main);
  const reserved = [mainPath, ...others.map(({ dbPath }) => dbPath), ...findLocalStore(config)];
  const directories = new Directories(config.files, reserved);
  const dbPath = join(folder, "files.db");
  return {
    name: FILES_MEMBER,
    dbPath,
    overrides: OVERRIDES,
    create: () => createFileTables(dbPath),
    async attach(node, signal): Promise<MemberHooks> {
      const events = openDirectoryEvents();
      const mirror = new FileMirror({ ...runtime, directories, node, folder, events, isReadOnly: config.readOnly });
      await untilAborted(mirror.start(), signal).catch((error) => mirror.close().then(() => Promise.reject(error)));
      return {
        beforeConfirm: (lost) => mirror.captureChanges(lost),
        afterCatchUp: (lost, bodyBytes) =>
          lost === undefined ? mirror.applyChanges() : mirror.prepareWork(lost, bodyBytes),
        isCaughtUp: () => mirror.isApplied,
        stop: () => mirror.stop(AbortSignal.timeout(FLUSH_TIMEOUT_MS)),
      };
    },
  };
}

/** A store inside a mirrored directory would back up its own backups. */
function findLocalStore({ store }: Config): string[] {
  if (store === undefined) return [];
  const path = store.startsWith("file://") ? decodeURIComponent(URL.parse(store)?.pathname ?? store) : store;
  return [existsSync(path) ? realpathSync(path) : path];
}
