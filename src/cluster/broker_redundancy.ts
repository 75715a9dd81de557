/** Determines whether the cluster can lose a machine. Everything works until then, so no other problem reveals it. */
import type { Broker } from "../core/broker_interface.ts";
import type { StreamReplica } from "../core/change_stream_interface.ts";
import { formatCount } from "../core/format.ts";
import type { Problems } from "../core/problems.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";
import { timeUntilTick } from "../core/ticks.ts";
import { type Redundancy, writeRedundancy } from "../state/redundancy_file.ts";
import { splitNodeName } from "../core/node_names.ts";
import type { NodeReport } from "./node_report.ts";
import { NODES_KEY } from "./status_poll.ts";

const POLL_INTERVAL_MS = 15_000;
/** While all brokers respond, a node without one polls less often, because its link may be metered. */
const EDGE_POLL_INTERVAL_MS = 60_000;
const DEVICE_POLL_INTERVAL_MS = 600_000;
/** A broker that is missing for less than this may only be restarting. */
const MIN_AWAY_MS = 25_000;
const THROTTLE_MS = 1_000;

/** Reports brokers that stay unreachable or cannot form a cluster, and records the result, until the signal is aborted. */
export async function monitorRedundancy(
  broker: Pick<Broker, "streams" | "registry" | "server" | "serverFailure" | "readClusterObstacle">,
  { dbPath, problems }: { readonly dbPath: string; readonly problems: Problems },
  context: TaskContext,
): Promise<void> {
  const [{ streams: [stream], registry }, { clock, log }] = [broker, context.runtime];
  if (stream?.replicas === undefined) return;
  const warning = { subject: "broker", level: "warn", warnsOnly: true } as const;
  const offline = problems.condition({ ...warning, message: "a broker is offline" });
  const single = problems.condition({ ...warning, message: "all nodes depend on one broker" });
  const down = problems.condition({ ...warning, message: "this node's broker is down" });
  let awaySince = new Map<string, number>();
  const poll = async () => {
    const [replicas, nodes] = await Promise.all([stream.replicas!(), NODES_KEY.getWatched(registry)]);
    // Only a leader knows the state of the other replicas.
    if (!replicas.some(({ isLeader }) => isLeader)) throw new Error("the stream has no leader");
    const away = replicas.filter(({ state }) => state === "away").map(({ server }) => server);
    awaySince = new Map(away.map((server) => [server, awaySince.get(server) ?? clock.now()]));
    const lost = away.filter((server) => clock.now() - awaySince.get(server)! >= MIN_AWAY_MS);
    if (lost.length > 0) {
      const names = lost.map((server) => nameBroker(server, replicas, nodes));
      offline.raise(describeLoss(names.sort(), replicas.length), {}, "broker_offline");
    } else if (offline.reason !== undefined) {
      offline.clear();
      log.info("all brokers are online again");
    }
    const obstacle = replicas.length === 1 ? await broker.readClusterObstacle?.() : undefined;
    if (obstacle === undefined) single.clear();
    else single.raise(`no broker cluster has formed: ${obstacle}`, {}, "single_broker");
    // A device's copy of the directory is too old to show which nodes run.
    return judgeRedundancy(replicas, registry.isDevice ? nodes.map((node) => ({ ...node, call: "" })) : nodes);
  };
  const run = async () => {
    const failure = broker.serverFailure?.();
    if (failure === undefined) down.clear();
    else down.raise(`it cannot restart: ${failure}`, {}, "broker_down");
    try {
      writeRedundancy(`${dbPath}-marmot`, await poll());
    } catch (error) {
      // The loss of the connection or of the quorum is a problem of its own.
      offline.clear();
      writeRedundancy(`${dbPath}-marmot`, undefined);
      throw error;
    }
    if (registry.isDevice) return awaySince.size === 0 ? DEVICE_POLL_INTERVAL_MS : EDGE_POLL_INTERVAL_MS;
    const isQuietEdge = broker.server?.() === undefined && awaySince.size === 0;
    return timeUntilTick(clock.now(), isQuietEdge ? EDGE_POLL_INTERVAL_MS : POLL_INTERVAL_MS);
  };
  const wakeOn = [NODES_KEY.writes(registry)];
  await runTask({ name: "list the brokers", wakeOn, throttleMs: THROTTLE_MS, run }, context);
}

/** Machines are told apart by their host names. */
export function judgeRedundancy(
  replicas: readonly StreamReplica[],
  nodes: readonly Pick<NodeReport, "name" | "server" | "call">[],
): Redundancy {
  const answer = (canLoseMachine: boolean, text: string) => ({
    canLoseMachine,
    description: `${formatCount(nodes.length, "node")}: ${text}`,
  });
  const running = nodes.filter(({ call }) => call !== null);
  const findHost = (server: string, among: typeof nodes) => among.find((node) => node.server === server)?.name;
  if (replicas.length === 1) {
    const host = findHost(replicas[0]!.server, nodes);
    const lost = host === undefined ? "the only NATS server" : `${host}, which runs the only broker,`;
    return answer(false, `replication stops if ${lost} is lost`);
  }
  // A node announces its stop before the leader misses its broker.
  const hasStopped = (server: string) => findHost(server, nodes) !== undefined && !findHost(server, running);
  const current = replicas.filter(({ state, server }) => state === "current" && !hasStopped(server));
  const [quorum, complete] = [Math.floor(replicas.length / 2) + 1, `${current.length} of ${replicas.length} brokers`];
  if (current.length <= quorum) return answer(false, `only ${complete} are complete, so no machine can be lost`);
  const machines = Map.groupBy(running, ({ name }) => splitNodeName(name).host);
  for (const [machine, members] of machines) {
    const remaining = current.filter(({ server }) => findHost(server, members) === undefined);
    if (machines.size === 1 || remaining.length < quorum) {
      return answer(false, `${complete} are complete, but replication stops if the machine ${machine} is lost`);
    }
  }
  return answer(true, `any one machine can be lost, because ${complete} are complete and ${quorum} are enough`);
}

/** Names a broker after its node. If every node has another embedded broker, its node has left or was forgotten. */
export function nameBroker(
  server: string,
  replicas: readonly StreamReplica[],
  nodes: readonly Pick<NodeReport, "name" | "server" | "device">[],
): string {
  const host = nodes.find((node) => node.server === server);
  if (host !== undefined) return host.name;
  const servers = nodes.filter(({ device }) => !device);
  const hasLeft = servers.length > 0 && servers.every((node) => replicas.some((one) => one.server === node.server));
  return hasLeft ? `${server}, whose node has left` : server;
}

function describeLoss(names: readonly string[], total: number): string {
  const remaining = total - names.length;
  const quorum = Math.floor(total / 2) + 1;
  const consequence = remaining > quorum ? `and writes need ${quorum}` : "so the next loss stops all writes";
  return `cannot reach ${names.join(" and ")}; ${remaining} of ${total} brokers remain, ${consequence}`;
}
