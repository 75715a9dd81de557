/** Follows the settings that make a cluster replicate further kinds of tables. They can be enabled, but not disabled. */
import type { Registry } from "../core/broker_interface.ts";
import type { RegistryKey } from "../core/registry_client.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";
import type { MirrorSetting } from "../sqlite/mirror/virtual_tables.ts";
import { readNodeReports } from "./node_directory.ts";
import {
  ALL_NAMES_FEATURE,
  listNodesWithout,
  TRIGGERED_TABLES_FEATURE,
  VIRTUAL_TABLES_FEATURE,
} from "./node_report.ts";

const VERSION_POLL_INTERVAL_MS = 5_000;
/** The entry is polled as well as watched, because a notification can be lost. */
const SETTING_POLL_INTERVAL_MS = 30_000;

type TableSetting = MirrorSetting | "allNames";

const SETTINGS: Record<TableSetting, { readonly feature: string; readonly subject: string }> = {
  virtualTables: { feature: VIRTUAL_TABLES_FEATURE, subject: "virtual tables" },
  triggeredTables: { feature: TRIGGERED_TABLES_FEATURE, subject: "indexes that triggers fill" },
  allNames: { feature: ALL_NAMES_FEATURE, subject: "tables that version 0.7 excludes by name" },
};

interface SettingContext {
  readonly setting: TableSetting;
  readonly nodeId: string;
  /** True if this node asks the cluster for the setting. */
  readonly isRequested: boolean;
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly signal: AbortSignal;
  /** Resolves with true if the database has a table that waits for the setting. */
  readonly isNeeded: () => Promise<boolean>;
  readonly enable: () => void;
}

/**
 * Calls `enable` once the cluster's entry has a setting, and then resolves.
 * @param propose tries to add the setting, and returns the entry if it has
 */
export function followSetting<Entry>(
  registry: Registry,
  key: RegistryKey<Entry | undefined>,
  { setting, enable, runtime, signal }: TaskContext & { readonly setting: keyof Entry; readonly enable: () => void },
  propose?: () => Promise<Entry | undefined>,
): Promise<void> {
  const done = new AbortController();
  return runTask({
    name: "read the cluster's settings",
    wakeOn: [key.writes(registry)],
    intervalMs: propose === undefined ? SETTING_POLL_INTERVAL_MS : VERSION_POLL_INTERVAL_MS,
    async run() {
      if (!(await key.getWatched(registry))?.[setting] && !(await propose?.())?.[setting]) return;
      enable();
      done.abort();
    },
  }, { runtime, signal: AbortSignal.any([done.signal, signal]) });
}

/**
 * An older node would skip the changes to these tables, or park them and lose the use of the write lease. One node's
 * request therefore enables the setting on all, once no node runs an older version.
 */
export function followTableSetting<Entry extends { readonly [Setting in TableSetting]?: true | undefined }>(
  registry: Registry,
  key: RegistryKey<Entry | undefined>,
  context: SettingContext,
): Promise<void> {
  const { setting, nodeId, isRequested, runtime: { log }, isNeeded } = context;
  const { feature, subject } = SETTINGS[setting];
  let reported = "";
  const propose = async () => {
    const others = (await readNodeReports(registry)).filter(({ id }) => id !== nodeId);
    const nodes = listNodesWithout(feature, others).sort().join(", ");
    if (nodes === "") return await key.update(registry, (entry) => entry && { ...entry, [setting]: true });
    if (nodes === reported || !await isNeeded()) return;
    log.warn(`${subject} will replicate once these nodes are upgraded or removed with \`marmot forget\``, { nodes });
    reported = nodes;
  };
  return followSetting(registry, key, context, isRequested ? propose : undefined);
}
