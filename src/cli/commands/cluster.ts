/** `marmot cluster`: changes the number of brokers in an automatically formed cluster. */
import { isCandidateReachable } from "../../broker/autocluster/candidates.ts";
import { listNodes } from "../../cluster/node_directory.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { retryBroker } from "../../core/retry.ts";
import { formatCommand } from "../../core/format.ts";
import { readMemberFile } from "../../state/membership_file.ts";
import {
  type BrokerTopology,
  CLUSTER_SIZES,
  type ClusterSize,
  findSurvivor,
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
  if (action === "take-over") return report("completed", await takeOver(context, force));
  const size = brokers === undefined ? undefined : parseClusterSize(brokers);
  const { folder } = findDatabase(context.dbPath, false);
  return await withBroker(context, async (broker) => {
    // Retry, because the brokers may be electing a leader or restarting.
    const withRetries = <T>(request: () => Promise<T>) =>
      retryBroker(request, context.runtime.clock, context.signal, REGISTRY_TIMEOUT_MS);
    const changeTopology = (wanted: TopologyUpdate) => withRetries(() => updateTopology(broker.registry, wanted));
    const before = await changeTopology(keepTopology);
    const { cluster } = before;
    if (cluster === undefined && (await readBrokerState(getBrokerFiles(folder)))?.mode === "cluster") {
      throw staticClusterError(action);
    }
    const single = action === "shrink";
    const ownKey = readMemberFile(folder)?.key ?? cluster?.members[0]?.key;
    const survivor = single && cluster?.ready
      ? await withRetries(() => chooseSurvivor(context, broker, before, ownKey))
      : undefined;
    const wanted = await changeTopology((topology) => ({
      ...topology,
      single,
      survivor,
      regrows: undefined,
      size: size ?? topology.size,
    }));
    if (!single) return report("requested", GROW_MESSAGES[wanted.size], wanted.size);
    const host = findSurvivor(wanted);
    const name = host?.key === ownKey ? "this node" : (host ?? wanted.over?.by)?.name ?? "the first node";
    if (cluster?.ready !== true) return report("completed", `The cluster will keep a single broker, on ${name}.`);
    // This node cannot wait for completion, because it is connected to one of the brokers that will stop.
    if (host?.key !== ownKey) {
      return report("requested", `All streams will move to the broker on ${name}. The other brokers will then stop.`);
    }
    printNote("Moving all streams to this node's broker. Applications can keep running.");
    let topology = wanted;
    for (; topology.cluster !== undefined; topology = await changeTopology(keepTopology)) {
      if (!topology.single) {
        const text = "The shrink was canceled by a concurrent `marmot cluster grow`, or because this node was offline.";
        return report("canceled", text, topology.size);
      }
      await context.runtime.clock.sleep(POLL_INTERVAL_MS, context.signal);
    }
    if (!topology.single && topology.over === undefined) throw lostRequestError();
    const grow = formatCommand("cluster grow", context.dbPath);
    return report("completed", `This node now runs the only broker. To undo this, run \`${grow}\`.`);
  }, CONNECT_TIMEOUT_MS);
}

/**
 * Returns the topology's `survivor`. The broker stays on the first node, on whose address clients may depend, or where
 * an earlier shrink is moving the streams. If that node is offline or has been forgotten, this one takes its place.
 */
async function chooseSurvivor(
  context: CommandContext,
  broker: Broker,
  topology: BrokerTopology,
  ownKey: string | undefined,
): Promise<string | undefined> {
  const preferred = findSurvivor(topology);
  if (preferred === undefined) return topology.survivor;
  const running = (await listNodes(broker, context.runtime, context.signal)).filter(({ state }) => state === "runs");
  const isRunning = (key: string) =>
    running.some(({ server }) => server !== undefined && server === topology.servers[key]);
  const runsBroker = topology.cluster!.members.some(({ key }) => key === ownKey && isRunning(key));
  // This machine may be the only one that cannot reach its gateway.
  if (isRunning(preferred.key) || await isCandidateReachable(preferred)) {
    // Only an invited node reports its key. It heads the plan by chance, and can continue without a broker.
    const isInvited = running.some(({ key }) => key === preferred.key);
    return isInvited && runsBroker && !topology.single ? ownKey : topology.survivor;
  }
  if (!runsBroker) {
    throw new MarmotError(
      `Cannot shrink the cluster: ${preferred.name} is offline, and this node is not running a broker. ` +
        "Run the command on a running node that should keep its broker.",
      EXIT.refused,
    );
  }
  printNote(`${preferred.name} is offline, so this node keeps its broker instead.`);
  return ownKey;
}

const GROW_MESSAGES: Readonly<Record<ClusterSize, string>> = {
  3: "A three-broker cluster will form as soon as three nodes without --broker never can reach each other. " +
    "It tolerates the loss of any one.",
  5: "A five-broker cluster will form as soon as five nodes without --broker never can reach each other. " +
    "Each stores all streams, so it tolerates the loss of any two.",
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

function lostRequestError(): MarmotError {
  return new MarmotError(
    "Cannot finish the shrink: the brokers have lost their record of the cluster, and still need a majority. To keep " +
      "only this broker, stop all nodes and run `marmot cluster take-over` here.",
    EXIT.failure,
  );
}

function staticClusterError(action: ClusterRequest["action"]): MarmotError {
  return new MarmotError(
    `Cannot ${action} the cluster: its brokers are configured statically with --cluster-peers. ` +
      "To return to a single broker, see docs/reference/topologies.md.",
    EXIT.refused,
  );
}
