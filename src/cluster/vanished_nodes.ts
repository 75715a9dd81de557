/** Lists the ephemeral nodes that were dropped from the directory with a valid key, so that it can still be revoked. */
import type { Registry } from "../core/broker_interface.ts";
import { jsonKey } from "../core/registry_client.ts";
import type { NodeReport } from "./node_report.ts";

export type VanishedNode = Pick<NodeReport, "id" | "key" | "name" | "server" | "time" | "pending">;

const VANISHED_KEY = jsonKey<readonly VanishedNode[]>("vanished", []);

export async function recordVanished(
  registry: Registry,
  { id, key, name, server, time, pending }: VanishedNode,
): Promise<void> {
  const entry = { id, key, name, server, time, pending };
  await VANISHED_KEY.update(registry, (nodes) => [...nodes.filter((node) => node.id !== id), entry]);
}

/** @param listed the nodes of the directory, to which a vanished one may have returned */
export async function listVanished(
  registry: Registry,
  listed: readonly Pick<NodeReport, "id">[],
): Promise<VanishedNode[]> {
  return (await VANISHED_KEY.get(registry)).filter(({ id }) => !listed.some((node) => node.id === id));
}

export async function removeVanished(registry: Registry, id: string): Promise<void> {
  await VANISHED_KEY.update(
    registry,
    (nodes) => nodes.some((node) => node.id === id) ? nodes.filter((node) => node.id !== id) : undefined,
  );
}
