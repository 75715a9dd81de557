/** Keeps a full member's entry in the rules that devices check before they publish. */
import { NODES_KEY } from "../cluster/status_poll.ts";
import type { Registry } from "../core/broker_interface.ts";
import { supportsWatch } from "../core/registry_client.ts";
import { isRestrictedId } from "../core/roles.ts";
import { runTask } from "../core/task_runner.ts";
import { MEMBER_RULES_KEY, type MemberSchema, updateRules } from "../replication/apply/member_rules.ts";
import { formatNodeName } from "../state/data_directory.ts";
import type { RunningContext } from "./context.ts";

const THROTTLE_MS = 1_000;
const RETRY_MS = 100;

/** Runs until the signal is aborted. */
export async function announceMemberRules(registry: Registry, context: RunningContext): Promise<void> {
  if (!supportsWatch(registry)) return;
  const name = formatNodeName(context.place.dbPath);
  let local: { readonly mark: string; readonly schema: MemberSchema } | undefined;
  /** The inputs of the last update. */
  let announced: string | undefined;
  let writes = 0;
  const run = async () => {
    const nodeIds = new Set((await NODES_KEY.getWatched(registry)).map(({ id }) => id));
    const replication = context.replication();
    const { schema, migrations, nodeId } = replication;
    // The other members would keep removing the entry.
    if (!nodeIds.has(nodeId)) return;
    if (!schema.isKnown || !migrations.allows("write")) return RETRY_MS;
    const mark = schema.isReplicated ? "" : migrations.history.readMark();
    if (mark === undefined) return RETRY_MS;
    const hasDevices = nodeIds.values().some(isRestrictedId);
    if (schema.isReplicated) local = undefined;
    else if (mark !== local?.mark) {
      const migrated = replication.readMemberSchema();
      // The migration's conversions would overwrite the edits that devices have held for it.
      if (hasDevices) await replication.waitUntilAcknowledged(context.signal);
      local = { mark, schema: migrated };
    }
    // Without limits, a device that has just joined only waits. Reading them costs a query after every commit.
    const idLimits = hasDevices ? replication.listRaisedIdLimits() : {};
    const own = { id: nodeId, name, ...replication.tablePatterns, idLimits, schema: local?.schema };
    const inputs = JSON.stringify([writes, mark, { ...own, schema: undefined }, ...nodeIds]);
    if (inputs === announced) return;
    await MEMBER_RULES_KEY.update(registry, (rules) => {
      const next = updateRules(rules, own, nodeIds);
      return JSON.stringify(next) === JSON.stringify(rules) ? undefined : next;
    });
    announced = inputs;
  };
  const onWrite = (wake: () => void) => MEMBER_RULES_KEY.watch(registry, () => (writes++, wake()));
  const wakeOn = [context.activity, NODES_KEY.writes(registry), onWrite];
  await runTask({ name: "tell the devices which rows it accepts", wakeOn, throttleMs: THROTTLE_MS, run }, context);
}
