/** Finds out what a node without a cluster could start one from: its own files, or the backup in its store. */
import { readdirSync } from "node:fs";
import type { Holdings } from "../broker/gateway/peer_secret.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import type { Database } from "../core/database_interface.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { Auxiliary } from "../host/site_interface.ts";
import { hasUnreplicatedData, isBlank } from "../sqlite/copy/file_comparison.ts";
import { retryDatabase } from "../sqlite/driver/retry.ts";
import { hasFile, withDatabase } from "../state/data_directory.ts";
import { loadBackup } from "./parts.ts";
import { openConfiguredStore } from "./resolve_config.ts";
import { keepStore } from "./saved_settings.ts";

export interface HoldingsContext {
  readonly given: EffectiveConfig;
  /** The site's databases besides the main one. */
  readonly auxiliaries: readonly Pick<Auxiliary, "dbPath">[];
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
}

/**
 * @param previous an earlier result, which saves reading the store again
 * @throws MarmotError if a database or the store's address is unusable
 */
export async function readHoldings(context: HoldingsContext, previous?: Holdings): Promise<Holdings> {
  const backup = previous === undefined || previous.backup === "unknown" ? await findBackup(context) : previous.backup;
  return { contents: await readContents(context), backup };
}

async function readContents(context: HoldingsContext): Promise<Holdings["contents"]> {
  const { given: { config }, auxiliaries, runtime, signal } = context;
  const paths = [config.dbPath!, ...auxiliaries.map(({ dbPath }) => dbPath)].filter(hasFile);
  const holdsAny = async (isHeld: (db: Database) => boolean) => {
    for (const path of paths) {
      const read = () => hasFile(path) && withDatabase(path, { keepsEmptyWal: true }, isHeld);
      if (await retryDatabase(read, path, runtime, signal)) return true;
    }
    return false;
  };
  if (await holdsAny((db) => !isBlank(db))) return "rows";
  if (await holdsAny(hasUnreplicatedData)) return "unreplicated data";
  if (paths.length > 0) return "schema";
  const hasUploads = (directory: string) => readdirSync(directory).some((name) => name !== "lost+found");
  return config.files.some(hasUploads) ? "uploads" : "nothing";
}

async function findBackup({ given, runtime, signal }: HoldingsContext): Promise<Holdings["backup"]> {
  const { effective, effective: { config }, environment } = keepStore(given);
  if (config.startOver) return "declined";
  if (config.store === undefined) return "none";
  const store = await openConfiguredStore(effective, environment, "node");
  const latest = await (await loadBackup()).findEarlierBackup(config.dbPath!, store, runtime.log, signal);
  return typeof latest === "object" ? "found" : latest ?? "none";
}
