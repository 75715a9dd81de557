/** `marmot cluster`: changes the number of brokers in an automatically formed cluster. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import { retryBroker } from "../../core/retry.ts";
import { readMemberFile } from "../../state/membership_file.ts";
import {
  type BrokerTopology,
  CLUSTER_SIZES,
  type ClusterSize,
  updateTopology,
} from "../../broker/server/cluster_topology.ts";
import { getBrokerFiles, readBrokerState } from "../../broker/server/files.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { withBroker } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import { takeOver } from "./cluster_take_over.ts";
import { printNote, type Report } from "./output.ts";

const POLL_INTERVAL_MS = 500;
const REGISTRY_TIMEOUT_MS = 60_000;
/** How long to keep trying to connect, which must cover a leader election. */
const CONNECT_TIMEOUT_MS = 20_000;

interface ClusterRequest {
  readonly action: "shrink" | "grow" | "take-over";
  /** The operator accepts the possible data loss of a takeover. */
  readonly force: boolean;
  /** The target broker count for `grow`, not yet validated. */
  readonly brokers?: string | undefined;
}

/**
 * Runs `shrink`, `grow` or `take-over`.
 * @throws MarmotError if the action is not possible for this cluster
 */
export async function cluster(
  context: CommandContext,
  { action, force, brokers }: ClusterRequest,
): Promise<Report> {
  const report = (state: "requested" | "completed" | "canceled", text: string, brokers = 1): Report => ({
    text,
    json: { action, state, brokers },
  });
  if (action === "take-over") return report("completed", await takeOver(context.dbPath, force));
  const size = brokers === undefined ? undefined : parseClusterSize(brokers);
  const { folder } = findDatabase(context.dbPath, false);
  return await withBroker(context, async ({ registry }) => {
    // Retry, because the brokers may be electing a leader or restarting.
    const changeTopology = (wanted: TopologyUpdate) => {
      return retryBroker(
        () => updateTopology(registry, wanted),
        context.runtime.clock,
        context.signal,
        REGISTRY_TIMEOUT_MS,
      );
    };
    const { cluster } = await changeTopology(keepTopology);
    if (cluster === undefined && (await readBrokerState(getBrokerFiles(folder)))?.mode === "cluster") {
      throw staticClusterError(action);
    }
    const single = action === "shrink";
    const { size: wanted } = await changeTopology((topology) => ({ ...topology, single, size: size ?? topology.size }));
    if (!single) return report("requested", GROW_MESSAGES[wanted], wanted);
    const isSeed = readMemberFile(folder) === undefined;
    const seedName = isSeed ? "this node" : cluster?.members[0]?.name ?? "the first node";
    if (cluster?.ready !== true) return report("completed", `The cluster will keep a single broker, on ${seedName}.`);
    // This node cannot wait for completion, because it is connected to one of the brokers that will stop.
    if (!isSeed) {
      return report(
        "requested",
        `All streams will move to the broker on ${seedName} as soon as it is running. The other brokers will then stop.`,
      );
    }
    printNote("Moving all streams to this node's broker. Applications can keep running.");
    for (
      let topology = await changeTopology(keepTopology);
      topology.cluster !== undefined;
      topology = await changeTopology(keepTopology)
    ) {
      if (!topology.single) {
        return report("canceled", "The shrink was canceled by a concurrent `marmot cluster grow`.", topology.size);
      }
      await context.runtime.clock.sleep(POLL_INTERVAL_MS, context.signal);
    }
    return report("completed", "This node now runs the only broker. To undo this, run `marmot cluster grow`.");
  }, CONNECT_TIMEOUT_MS);
}

const GROW_MESSAGES: Readonly<Record<ClusterSize, string>> = {
  3: "A three-broker cluster will form as soon as three nodes can reach each other. It tolerates the loss of any one.",
  5: "A five-broker cluster will form as soon as five nodes can reach each other. Each stores all streams, " +
    "so it tolerates the loss of any two.",
};

/** Parses the value of --brokers. Throws a usage error for an unsupported size. */
function parseClusterSize(brokers: string): ClusterSize {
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

type TopologyUpdate = (topology: BrokerTopology) => BrokerTopology;

const keepTopology: TopologyUpdate = (topology) => topology;

function staticClusterError(action: ClusterRequest["action"]): MarmotError {
  return new MarmotError(
    `Cannot ${action} the cluster: its brokers are configured statically with --cluster-peers. ` +
      "To return to a single broker, see docs/guides/topologies.md.",
    EXIT.refused,
  );
}
