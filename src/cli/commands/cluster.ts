/** `marmot cluster`: how many brokers a cluster has that makes itself. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import { retryBroker } from "../../core/retry.ts";
import { readMember } from "../../state/membership_file.ts";
import { type BrokersFact, changeFact, CLUSTER_SIZES, type ClusterSize } from "../../broker/server/cluster_topology.ts";
import { brokerFiles, readState } from "../../broker/server/files.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { type Asking, withBroker } from "./nodes.ts";
import { takeOver } from "./cluster_take_over.ts";
import type { ClusterRequest } from "../args/requests.ts";

const LOOK_MS = 500;
const PATIENCE_MS = 60_000;
/** Brokers that elect a leader answer after this, ms */
const ELECTION_MS = 20_000;

/** @throws MarmotError */
export async function cluster(
  asking: Asking,
  { action, force, brokers }: ClusterRequest,
  say: (line: string) => void,
): Promise<string> {
  if (action === "take-over") return await takeOver(asking.dbPath, force);
  const size = brokers === undefined ? undefined : sizeOf(brokers);
  const { folder } = findDatabase(asking.dbPath, false);
  return await withBroker(asking, async ({ registry }) => {
    // brokers may elect a leader, or start again
    const change = (wanted: Change) => {
      return retryBroker(() => changeFact(registry, wanted), asking.runtime.clock, asking.signal, PATIENCE_MS);
    };
    const { cluster } = await change(asIs);
    if (cluster === undefined && (await readState(brokerFiles(folder)))?.mode === "cluster") throw byHand(action);
    const single = action === "shrink";
    const { size: wanted } = await change((fact) => ({ ...fact, single, size: size ?? fact.size }));
    if (!single) return GROWS[wanted];
    const isFirst = readMember(folder) === undefined;
    const first = isFirst ? "this node" : cluster?.members[0]?.name ?? "the first node";
    if (cluster?.ready !== true) return `The broker of ${first} stays the only one.`;
    // the broker that this command speaks with is one of those that end
    if (!isFirst) return `All streams move to the broker of ${first} as soon as that runs, and the others end.`;
    say("All streams move to the broker of this node; applications go on.");
    for (let fact = await change(asIs); fact.cluster !== undefined; fact = await change(asIs)) {
      if (!fact.single) return "The cluster is to have several brokers again: `marmot cluster grow` was run meanwhile.";
      await asking.runtime.clock.sleep(LOOK_MS, asking.signal);
    }
    return "The broker of this node is the only one now. `marmot cluster grow` takes that back.";
  }, ELECTION_MS);
}

const GROWS: Readonly<Record<ClusterSize, string>> = {
  3: "Three nodes become a cluster by themselves, as soon as they reach each other: any one of them may be lost then.",
  5: "Once five nodes reach each other, each of them stores everything: any two of them may be lost then.",
};

/** @throws MarmotError */
function sizeOf(brokers: string): ClusterSize {
  const size = CLUSTER_SIZES.find((size) => String(size) === brokers);
  if (size !== undefined) return size;
  const text = JSON.stringify(brokers);
  throw new MarmotError(
    `Cannot give the cluster ${text} brokers: it has ${
      CLUSTER_SIZES.join(" or ")
    }, or one by \`marmot cluster shrink\`.`,
    EXIT.usage,
  );
}

type Change = (fact: BrokersFact) => BrokersFact;

const asIs: Change = (fact) => fact;

function byHand(action: ClusterRequest["action"]): MarmotError {
  return new MarmotError(
    `Cannot ${action} the cluster: its brokers are those that --cluster-peers names. docs/TOPOLOGIES.md says how it goes back ` +
      "to one of them.",
    EXIT.refused,
  );
}
