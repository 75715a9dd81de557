/**
 * Keeps this node from replicating beside a version that is older than the previous release. No feature gate protects
 * such a version. See docs/operate/upgrade.md.
 */
import type { Registry } from "../core/broker_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { Problems } from "../core/problems.ts";
import { selectLeased, supportsWatch } from "../core/registry_client.ts";
import { selectTrusted } from "../core/roles.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";
import { isVersionAtLeast, PREVIOUS_RELEASE } from "../core/version.ts";
import type { NodeReport } from "./node_report.ts";
import { NODES_KEY } from "./status_poll.ts";

/** A reopened database clears all problems, so the warning is also renewed without a change of the directory. */
const RECHECK_INTERVAL_MS = 600_000;
const SEE_MANUAL = "See docs/operate/upgrade.md.";

/** The node must wait in the background, because its broker may be needed to upgrade the others. */
export class OutdatedNodeError extends MarmotError {}

/**
 * Returns the full members that last ran an unsupported version, even if they are stopped. A step that would make such a
 * node miss changes unnoticed waits until there is none.
 */
export function selectOutdated(nodes: readonly NodeReport[]): NodeReport[] {
  return selectTrusted(nodes).filter(({ version }) => !isVersionAtLeast(version, PREVIOUS_RELEASE));
}

/**
 * Call it before the node joins. A node that has crashed, or has stopped without a quorum of brokers, counts as running
 * until the claim to its ID has expired.
 * @throws OutdatedNodeError if another node is running an unsupported version
 */
export async function refuseOutdatedNodes(
  registry: Registry,
  nodes: readonly NodeReport[],
  ownId: string,
): Promise<void> {
  const others = selectOutdated(nodes).filter(({ id }) => id !== ownId);
  const leased = await selectLeased(registry, others.map(({ id }) => id));
  if (leased.length === 0) return;
  const names = describeNodes(others.filter(({ id }) => leased.includes(id)));
  throw new OutdatedNodeError(
    `Cannot replicate beside a version before ${PREVIOUS_RELEASE}, which is running on ${names}. Stop or upgrade Marmot ` +
      "there. This node keeps its changes, and then continues by itself. A node that has just stopped can count as " +
      `running for about a minute. ${SEE_MANUAL}`,
    EXIT.failure,
  );
}

/** Warns while the directory lists an outdated node, until the signal is aborted. */
export async function monitorOutdatedNodes(
  registry: Registry,
  context: TaskContext & { readonly problems: Problems; nodeId(): string },
): Promise<void> {
  if (registry.isDevice || !supportsWatch(registry)) return;
  const message = "some nodes have not been upgraded";
  const condition = context.problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
  const run = async () => {
    const others = selectOutdated(await NODES_KEY.getWatched(registry)).filter(({ id }) => id !== context.nodeId());
    if (others.length === 0) return condition.clear();
    condition.raise(
      `A version before ${PREVIOUS_RELEASE} last ran on ${
        describeNodes(others)
      }, and must not run again. Upgrade and ` +
        "start Marmot there, or use `marmot forget NODE`. Until then, further kinds of tables do not start to " +
        `replicate, and old history may be kept. ${SEE_MANUAL}`,
    );
  };
  const wakeOn = [NODES_KEY.writes(registry)];
  await runTask({ name: "check the nodes' versions", wakeOn, intervalMs: RECHECK_INTERVAL_MS, run }, context);
}

function describeNodes(nodes: readonly NodeReport[]): string {
  return nodes.map(({ name, version }) => `${name} (${version})`).sort().join(", ");
}
