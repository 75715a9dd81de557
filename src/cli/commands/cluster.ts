/** `marmot cluster`: changes the number of brokers in an automatically formed cluster. */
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
/** How long to keep trying to connect, which must cover a leader election. */
const ELECTION_MS = 20_000;

/**
 * Runs `shrink`, `grow` or `take-over` and returns the text to print.
 * @throws MarmotError if the action is not possible for this cluster
 */
export async function cluster(
  asking: Asking,
  { action, force, brokers }: ClusterRequest,
  say: (line: string) => void,
): Promise<string> {
  if (action === "take-over") return await takeOver(asking.dbPath, force);
  const size = brokers === undefined ? undefined : sizeOf(brokers);
  const { folder } = findDatabase(asking.dbPath, false);
  return await withBroker(asking, async ({ registry }) => {
    // Retry, because the brokers may be electing a leader or restarting.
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
    if (cluster?.ready !== true) return `The cluster will keep a single broker, on ${first}.`;
    // This node cannot wait for completion, because it is connected to one of the brokers that will stop.
    if (!isFirst) {
      return `All streams will move to the broker on ${first} as soon as it is running. The other brokers will then stop.`;
    }
    say("Moving all streams to this node's broker. Applications can keep running.");
    for (let fact = await change(asIs); fact.cluster !== undefined; fact = await change(asIs)) {
      if (!fact.single) return "The shrink was canceled by a concurrent `marmot cluster grow`.";
      await asking.runtime.clock.sleep(LOOK_MS, asking.signal);
    }
    return "This node now runs the only broker. To undo this, run `marmot cluster grow`.";
  }, ELECTION_MS);
}

const GROWS: Readonly<Record<ClusterSize, string>> = {
  3: "A three-broker cluster will form as soon as three nodes can reach each other. It tolerates the loss of any one.",
  5: "A five-broker cluster will form as soon as five nodes can reach each other. Each stores all streams, " +
    "so it tolerates the loss of any two.",
};

/** Parses the value of --brokers. Throws a usage error for an unsupported size. */
function sizeOf(brokers: string): ClusterSize {
  const size = CLUSTER_SIZES.find((size) => String(size) === brokers);
  if (size !== undefined) return size;
  const text = JSON.stringify(brokers);
  throw new MarmotError(
    `Cannot grow the cluster to ${text} brokers: the size must be ${
      CLUSTER_SIZES.join(" or ")
    }. For a single broker, run \`marmot cluster shrink\`.`,
    EXIT.usage,
  );
}

type Change = (fact: BrokersFact) => BrokersFact;

const asIs: Change = (fact) => fact;

function byHand(action: ClusterRequest["action"]): MarmotError {
  return new MarmotError(
    `Cannot ${action} the cluster: its brokers are configured statically with --cluster-peers. ` +
      "To return to a single broker, see docs/guides/topologies.md.",
    EXIT.refused,
  );
}
