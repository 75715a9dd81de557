/** Lists a cluster's embedded brokers for `marmot nodes`, with the streams that each one leads and stores. */
import { existsSync } from "node:fs";
import { ClusterPlanStore, resolveBrokerDirectory } from "../../broker/server/cluster_topology.ts";
import { formatHostPort } from "../../broker/server/server_config.ts";
import { getBrokerFiles } from "../../broker/server/files.ts";
import {
  ClusterInspector,
  type ClusterView,
  type InspectorTarget,
  type ReplicaState,
} from "../../broker/server/cluster_view.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { readJoinInfo } from "../../app/join_info.ts";

/** A broker as it appears in `marmot nodes --json`. The state "away" means that it is unreachable. */
export interface ListedBroker {
  readonly name: string;
  readonly state: "runs" | "away";
  /** The names of the streams for which this broker is the leader. */
  readonly leads: readonly string[];
  /** The state of each stream replica on this broker, by stream name. */
  readonly replicas: Readonly<Record<string, ReplicaState>>;
}

/** Lists the brokers. Returns undefined if this node does not run a clustered broker or the query fails. */
export async function listBrokers(dbPath: string): Promise<readonly ListedBroker[] | undefined> {
  const endpoint = await findLocalBroker(dbPath);
  if (endpoint === undefined || !existsSync(endpoint.systemCredentialsFile)) return undefined;
  await using overview = new ClusterInspector(endpoint);
  // The node list is still useful without the broker list.
  return await overview.fetchSettledView().then(summarizeBrokers).catch(() => undefined);
}

/** Returns the settings for querying this node's broker, based on the saved join information. */
async function findLocalBroker(dbPath: string): Promise<InspectorTarget | undefined> {
  const { folder } = findDatabase(dbPath, false);
  const flags = readJoinInfo(dbPath)?.flags ?? [];
  const url = flags[flags.indexOf("--nats-url") + 1];
  if (url === undefined || !flags.includes("--nats-url")) return undefined;
  const systemCredentialsFile = getBrokerFiles(resolveBrokerDirectory(folder)).systemCredentials;
  const caFile = flags[flags.indexOf("--nats-ca") + 1];
  if (url.startsWith("tls://") && caFile !== undefined) return { url, systemCredentialsFile, tls: { caFile } };
  if (!url.startsWith("marmot://")) return { url, systemCredentialsFile };
  return {
    url: `nats://${formatHostPort((await new ClusterPlanStore(folder).ports()).clients)}`,
    systemCredentialsFile,
  };
}

function summarizeBrokers({ running, streams }: ClusterView): ListedBroker[] {
  const names = new Set([...running, ...streams.flatMap(({ replicas }) => Object.keys(replicas))]);
  return [...names].sort().map((name) => ({
    name,
    state: running.includes(name) ? "runs" : "away",
    leads: streams.filter(({ leader }) => leader === name).map((stream) => stream.name),
    replicas: Object.fromEntries(
      streams.flatMap((stream) => stream.replicas[name] === undefined ? [] : [[stream.name, stream.replicas[name]]]),
    ),
  }));
}
