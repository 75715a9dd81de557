/** `marmot schema`: compares the nodes' schemas, sets the schema mode and resolves differences. */
import { alignColumns, formatCommand, joinLines, quoteShellWord, SHORT_ID_LENGTH } from "../../core/format.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { findDatabase, withDatabase } from "../../state/data_directory.ts";
import { type ListedNode, listNodes } from "../../cluster/node_directory.ts";
import {
  readAppliedSchema,
  SCHEMA_SETTING_KEY,
  type SchemaMode,
  type SchemaSetting,
} from "../../schema/cluster_schema.ts";
import { type ClusterSchema, confirmDrop, decideSchema, readClusterSchema } from "../../schema/admin.ts";
import { proposeFirstVersion } from "../../schema/first_version.ts";
import { hasInternalTables } from "../../sqlite/catalog/internal_tables.ts";
import { BUSY_TIMEOUT_MS, openDatabase } from "../../sqlite/driver/connection.ts";
import { withBroker } from "./connect.ts";
import { type CommandContext, requireFullMember } from "./context.ts";
import type { Report } from "./output.ts";
import { findCommonSchema, formatState } from "./nodes.ts";
import { selectTrusted } from "../../core/roles.ts";
import { completeCommands } from "../../core/suggested_commands.ts";

const MODE_DESCRIPTIONS: Readonly<Record<SchemaMode, string>> = {
  replicated: "replicated: a schema change on one node is applied on all nodes",
  local: "local: each node runs its own migrations. To replicate schema changes, run `marmot schema replicated`",
};

interface SchemaRequest {
  readonly mode: SchemaMode | undefined;
  readonly drop: string | undefined;
  readonly decide: boolean;
}

/**
 * Performs the requested action, or reports each node's schema state.
 * @throws MarmotError if the action is not possible in the cluster's current state
 */
export async function schema(
  context: CommandContext,
  { mode, drop, decide }: SchemaRequest,
): Promise<Report> {
  if (mode !== undefined || drop !== undefined || decide) requireFullMember(context, "schema");
  return await withBroker(context, async (broker) => {
    const { registry } = broker;
    if (mode === "replicated") await startFromThisNode(context, broker);
    if (mode !== undefined) await SCHEMA_SETTING_KEY.set(registry, chooseSetting(broker, mode));
    if (drop !== undefined || decide) await requireReplicated(broker);
    if (drop !== undefined) {
      requireValidRecord(await readClusterSchema(registry));
      await confirmDrop(registry, drop, withDatabase(context.dbPath, { readOnly: true }, readAppliedSchema));
    }
    if (decide) {
      using db = openDatabase(findDatabase(context.dbPath, false).dbPath, { busyTimeoutMs: BUSY_TIMEOUT_MS });
      await decideSchema(registry, db, (size) => context.runtime.random.bytes(size));
    }
    if (drop !== undefined) return { text: `All nodes will drop ${drop}.`, json: { drop } };
    if (decide) {
      const text = `All nodes will adopt this node's schema. Run \`${
        formatCommand("schema", context.dbPath)
      }\` to see their progress.`;
      return { text, json: { decided: true } };
    }
    const state = await readClusterSchema(registry);
    if (mode !== undefined) return { text: describeMode(mode, context.dbPath), json: { schema: mode } };
    requireValidRecord(state);
    const nodes = await listNodes(broker, context.runtime, context.signal);
    return { text: formatTable(state, nodes, context.dbPath), json: buildReport(state, nodes) };
  });
}

/** Migrations can be sent together with their rows only in a cluster with one shard. */
function chooseSetting({ streams }: Broker, mode: SchemaMode): SchemaSetting {
  return mode === "local" || streams.length > 1 ? mode : "images";
}

function requireValidRecord({ mode, rejection }: ClusterSchema): void {
  if (mode === "local" || rejection === undefined) return;
  throw new MarmotError(
    `Cannot use the cluster schema: ${rejection}. ` +
      "If this node has the correct schema, run `marmot schema --decide`. Otherwise, do so on a node that has it.",
    EXIT.refused,
  );
}

async function requireReplicated({ registry }: Broker): Promise<void> {
  if ((await readClusterSchema(registry)).mode === "replicated") return;
  throw new MarmotError(
    "Cannot change the schema on all nodes: the schema mode is local. Make the change on each node, or run " +
      "`marmot schema replicated`.",
    EXIT.refused,
  );
}

/** If the nodes have different tables, the operator chooses the one to start from by running the command there. */
async function startFromThisNode(context: CommandContext, broker: Broker): Promise<void> {
  const nodes = selectTrusted(await listNodes(broker, context.runtime, context.signal));
  if (new Set(nodes.map(({ schema }) => schema)).size <= 1) return;
  using db = openDatabase(findDatabase(context.dbPath, false).dbPath, { busyTimeoutMs: BUSY_TIMEOUT_MS });
  if (!hasInternalTables(db)) {
    throw new MarmotError(
      "Cannot enable schema replication: the nodes have different tables, and this database is not replicated. Run " +
        "the command on the node that has the newest schema.",
      EXIT.usage,
    );
  }
  await proposeFirstVersion(broker.registry, db);
}

/** Describes a node's schema relative to the cluster's. These strings are also values in the JSON output. */
function describeReplicatedState({ agreed }: ClusterSchema, node: ListedNode): string {
  if (node.agreed === undefined) return "not known: its Marmot is older";
  const behind = agreed.version - node.agreed.version;
  const states = [
    ...(behind > 0 ? [`behind by ${behind} ${behind === 1 ? "change" : "changes"}`] : []),
    ...(node.agreed.differs.length > 0 ? [`different: ${node.agreed.differs.join(", ")}`] : []),
  ];
  return states.length === 0 ? "equal" : states.join("; ");
}

function describeStates(state: ClusterSchema, nodes: readonly ListedNode[]): string[] {
  if (state.mode !== "local") return nodes.map((node) => describeReplicatedState(state, node));
  // In local mode there is no agreed schema, so each node is compared with the most common one.
  const commonSchema = findCommonSchema(nodes);
  return nodes.map(({ schema }) => schema === commonSchema ? "equal" : "different");
}

function buildReport(state: ClusterSchema, nodes: readonly ListedNode[]) {
  const states = describeStates(state, nodes);
  return {
    schema: state.mode,
    version: state.agreed.version,
    dropped: state.agreed.dropped.filter(({ isConfirmed }) => !isConfirmed).map(({ name }) => name),
    nodes: nodes.map(({ id, name, state, agreed }, index) => {
      return { id, name, state, schema: states[index], version: agreed?.version, differs: agreed?.differs };
    }),
  };
}

function describeMode(mode: SchemaMode, dbPath: string): string {
  return completeCommands(`The schema is ${MODE_DESCRIPTIONS[mode]}.`, { dbPath });
}

function formatTable(state: ClusterSchema, nodes: readonly ListedNode[], dbPath: string): string {
  const states = describeStates(state, nodes);
  const rows = nodes.map((
    { id, name, state },
    index,
  ) => [id.slice(0, SHORT_ID_LENGTH), name, formatState(state), states[index]!]);
  const lines = alignColumns([["node", "location", "state", "schema"], ...rows]);
  const dropped = state.mode === "local" ? [] : state.agreed.dropped.filter(({ isConfirmed }) => !isConfirmed);
  const command = formatCommand("schema", dbPath);
  const dropHints = dropped.map(({ name }) =>
    `${name} was dropped on one node. To drop it on all nodes, run \`${command} --drop ${quoteShellWord(name)}\`.`
  );
  return joinLines([describeMode(state.mode, dbPath), "", ...lines, ...dropHints]);
}
