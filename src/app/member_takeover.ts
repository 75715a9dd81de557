/**
 * Prepares a stopped member without a broker to run the only one. Its broker starts empty, and the node then recovers
 * the streams and the registry from its database, as after the loss of a broker's disk.
 */
import { readFileSync } from "node:fs";
import { join } from "node:path";
import type { Takeover } from "../broker/autocluster/forced_takeover.ts";
import { probeGateway } from "../broker/gateway/client.ts";
import { ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { getBrokerFiles } from "../broker/server/files.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { type MemberFile, retireMemberFile } from "../state/membership_file.ts";
import { computeBrokerId, REPLACED_CLUSTER_FILE } from "../state/takeover_files.ts";
import { KEY_FILE } from "./join_by_invitation.ts";
import { AUTHORITY_FILE } from "./known_gateways.ts";

/** @param folder the absolute path of the data directory, `<database>-marmot` */
export function planMemberTakeover(folder: string, member: MemberFile): Takeover {
  const authorities = readFileSync(join(folder, AUTHORITY_FILE), "utf8");
  const { addresses, authority = authorities } = member;
  return {
    peerNames: ["the first machine"],
    // Any other node may have a broker, or may have taken over already.
    findReachablePeers: async () => {
      const isReachable = await Promise.all(addresses.map((address) => probeGateway(address, authorities, true)));
      return addresses.filter((_, index) => isReachable[index]).slice(0, 1).map((address) => `the node at ${address}`);
    },
    // The steps before the last do not affect a member, so an interruption leaves the node as it was.
    execute: () =>
      Promise.try(() => {
        const files = getBrokerFiles(folder);
        // These remain from a cluster that never formed, or from a broker that the node ran before it joined.
        new ClusterPlanStore(folder).clear();
        rmSync(files.folder, { recursive: true, force: true });
        rmSync(join(folder, REPLACED_CLUSTER_FILE), { force: true });
        writeFileAtomic(files.credentials, readFileSync(join(folder, KEY_FILE)));
        retireMemberFile(folder, computeBrokerId(authority));
      }),
  };
}
