/**
 * Agrees on the replication of virtual tables. A node without mirror tables would park their changes and lose the use
 * of the write lease, so the option on one node enables them on all, once no node runs an older version.
 */
import type { Registry } from "../core/broker_interface.ts";
import { type RegistryKey, runWatchLoop } from "../core/registry_client.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { readNodeReports } from "./node_directory.ts";
import { VIRTUAL_TABLES_FEATURE } from "./node_report.ts";

const VERSION_POLL_INTERVAL_MS = 5_000;
/** The entry is polled as well as watched, because a notification can be lost. */
const SETTING_POLL_INTERVAL_MS = 30_000;

interface SettingContext {
  readonly nodeId: string;
  /** True if this node asks the cluster to replicate virtual tables. */
  readonly isRequested: boolean;
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly signal: AbortSignal;
  readonly enable: () => void;
}

/** Calls `enable` once the cluster's entry has the setting, and then resolves. */
export function followVirtualTablesSetting<Entry extends { readonly virtualTables?: true | undefined }>(
  registry: Registry,
  key: RegistryKey<Entry | undefined>,
  { nodeId, isRequested, runtime: { clock, log }, signal, enable }: SettingContext,
): Promise<void> {
  const done = new AbortController();
  let reported = "";
  const propose = async () => {
    const nodes = (await readNodeReports(registry))
      .filter(({ id, features }) => id !== nodeId && !features?.includes(VIRTUAL_TABLES_FEATURE))
      .map(({ name }) => name).sort().join(", ");
    if (nodes === "") return await key.update(registry, (entry) => entry && { ...entry, virtualTables: true });
    if (nodes !== reported) {
      log.warn("virtual tables will replicate once these nodes are upgraded or removed with `marmot forget`", {
        nodes,
      });
    }
    reported = nodes;
  };
  return runWatchLoop(registry, {
    keys: [key],
    signal: AbortSignal.any([done.signal, signal]),
    poll: { clock, intervalMs: isRequested ? VERSION_POLL_INTERVAL_MS : SETTING_POLL_INTERVAL_MS },
    async handle() {
      const entry = await key.getWatched(registry);
      if (!entry?.virtualTables && !(isRequested && (await propose())?.virtualTables)) return;
      enable();
      done.abort();
    },
    onError: (error) => log.debug("failed to read the cluster's settings; will retry", { error: String(error) }),
  });
}
