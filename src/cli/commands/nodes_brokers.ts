/** The embedded brokers of a cluster, for `marmot nodes`: who runs, who leads how many streams, and whose copies are complete. */
import { existsSync } from "node:fs";
import { brokerFolder, PlanFolder } from "../../broker/server/cluster_topology.ts";
import { hostPort } from "../../broker/server/server_config.ts";
import { brokerFiles } from "../../broker/server/files.ts";
import { type Asked, type ClusterView, Overview, type ReplicaState } from "../../broker/server/cluster_view.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { recallJoin } from "../../app/join_info.ts";

export interface ListedBroker {
  readonly name: string;
  readonly state: "runs" | "away";
  /** streams whose messages it orders */
  readonly leads: readonly string[];
  /** streams that it stores */
  readonly replicas: Readonly<Record<string, ReplicaState>>;
}

/** @returns undefined where this node runs no broker of a cluster, or that can't be asked */
export async function listBrokers(dbPath: string): Promise<readonly ListedBroker[] | undefined> {
  const asked = await ownBroker(dbPath);
  if (asked === undefined || !existsSync(asked.overseerFile)) return undefined;
  const overview = new Overview(asked);
  try {
    return brokersIn(await overview.look(true));
  } catch {
    // the table of nodes says more than why this one can't be had
    return undefined;
  } finally {
    await overview.close();
  }
}

async function ownBroker(dbPath: string): Promise<Asked | undefined> {
  const { folder } = findDatabase(dbPath, false);
  const flags = recallJoin(dbPath)?.flags ?? [];
  const url = flags[flags.indexOf("--nats-url") + 1];
  if (url === undefined || !flags.includes("--nats-url")) return undefined;
  const overseerFile = brokerFiles(brokerFolder(folder)).overseer;
  const caFile = flags[flags.indexOf("--nats-ca") + 1];
  if (url.startsWith("tls://") && caFile !== undefined) return { url, overseerFile, tls: { caFile } };
  if (!url.startsWith("marmot://")) return { url, overseerFile };
  return { url: `nats://${hostPort((await new PlanFolder(folder).ports()).clients)}`, overseerFile };
}

function brokersIn({ running, streams }: ClusterView): ListedBroker[] {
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
