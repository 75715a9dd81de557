/** `marmot schema`: compares the nodes' schemas, sets the schema mode and resolves differences. */
import type { Broker } from "../../core/broker_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { textKey } from "../../core/registry_client.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { type ListedNode, listNodes } from "../../cluster/node_directory.ts";
import type { SchemaMode } from "../../schema/cluster_schema.ts";
import { type ClusterSchema, confirmDrop, decideSchema, readClusterSchema, setSchemaMode } from "../../schema/admin.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { readOrigins } from "../../sqlite/metadata/cursors.ts";
import { type Asking, SHOWN_ID, withBroker } from "./nodes.ts";
import type { SchemaRequest } from "../args/schema.ts";

const MODES: Readonly<Record<SchemaMode, string>> = {
  replicated: "replicated: a schema change on one node is applied on all nodes",
  local: "local: each node runs its own migrations. To replicate schema changes, run `marmot schema replicated`",
};

/**
 * Performs the requested action, or reports each node's schema state. Returns the text to print.
 * @throws MarmotError if the action is not possible in the cluster's current state
 */
export async function schema(
  asking: Asking,
  { mode, drop, decide }: SchemaRequest,
  toJson: ((value: unknown) => string) | undefined,
): Promise<string> {
  return await withBroker(asking, async (broker) => {
    const { registry } = broker;
    if (mode === "replicated") await requireNewNodes(asking, broker);
    if (mode !== undefined) await setSchemaMode(registry, mode);
    if (drop !== undefined || decide) await requireReplicated(broker);
    if (drop !== undefined) await confirmDrop(registry, drop);
    if (decide) {
      await withDatabase(asking, (db) => decideSchema(registry, db, (size) => asking.runtime.random.bytes(size)));
    }
    if (drop !== undefined) return `All nodes will drop ${drop}.`;
    if (decide) return "All nodes will adopt this node's schema. Run `marmot schema` to see their progress.";
    const state = await readClusterSchema(registry);
    if (mode !== undefined) return `The schema is ${MODES[mode]}.`;
    const nodes = await listNodes(broker, asking.runtime, asking.signal);
    return toJson === undefined ? table(state, nodes) : toJson(report(state, nodes));
  });
}

async function requireReplicated({ registry }: Broker): Promise<void> {
  if ((await readClusterSchema(registry)).mode === "replicated") return;
  throw new MarmotError(
    "Cannot change the schema on all nodes: the schema mode is local. Make the change on each node, or run " +
      "`marmot schema replicated`.",
    EXIT.refused,
  );
}

async function withDatabase<T>({ dbPath }: Asking, action: (db: ReturnType<typeof openDatabase>) => T): Promise<T> {
  const db = openDatabase(findDatabase(dbPath, false).dbPath, { readOnly: true, busyTimeoutMs: 5_000 });
  try {
    return await action(db);
  } finally {
    db.close();
  }
}

/**
 * Checks that schema replication can be enabled. A node that runs an older version would keep its schema and park
 * incoming rows. Such a node holds a lease but does not report an agreed schema version.
 */
async function requireNewNodes(asking: Asking, { registry, ...broker }: Broker): Promise<void> {
  const nodes = await listNodes({ registry, ...broker }, asking.runtime, asking.signal);
  const isAgreed = (await readClusterSchema(registry)).agreed.version > 0;
  if (!isAgreed && new Set(nodes.map(({ schema }) => schema)).size > 1) {
    // Without a common version, an added column is indistinguishable from one that the other node dropped. Restoring a
    // dropped column could make writes fail.
    throw new MarmotError(
      "Cannot enable schema replication: the nodes have different schemas (see `marmot schema`). Run the same " +
        "migrations on all nodes first.",
      EXIT.refused,
    );
  }
  const saying = new Set(nodes.filter(({ agreed }) => agreed !== undefined).map(({ id }) => id));
  const others = (await withDatabase(asking, readOrigins)).filter((id) => !saying.has(id));
  for (const id of others) {
    const lease = await textKey(`lease.${id}`).get(registry);
    if (lease === undefined) continue;
    throw new MarmotError(
      `Cannot enable schema replication: node ${id.slice(0, SHOWN_ID)} runs an older version of Marmot that does not ` +
        "support it. Upgrade that node first.",
      EXIT.refused,
    );
  }
}

/** Describes a node's schema relative to the cluster's. These strings are also values in the JSON output. */
function stateOf({ agreed }: ClusterSchema, node: ListedNode): string {
  if (node.agreed === undefined) return "not known: its Marmot is older";
  const behind = agreed.version - node.agreed.version;
  const states = [
    ...(behind > 0 ? [`behind by ${behind} ${behind === 1 ? "change" : "changes"}`] : []),
    ...(node.agreed.differs.length > 0 ? [`different: ${node.agreed.differs.join(", ")}`] : []),
  ];
  return states.length === 0 ? "equal" : states.join("; ");
}

/** In local mode there is no agreed schema, so each node is compared with the most common one. */
function localStates(nodes: readonly ListedNode[]): string[] {
  const count = (schema: string) => nodes.filter((node) => node.schema === schema).length;
  const most = nodes.map(({ schema }) => schema).toSorted((a, b) => count(b) - count(a))[0];
  return nodes.map(({ schema }) => schema === most ? "equal" : "different");
}

function statesOf(state: ClusterSchema, nodes: readonly ListedNode[]): string[] {
  return state.mode === "local" ? localStates(nodes) : nodes.map((node) => stateOf(state, node));
}

function report(state: ClusterSchema, nodes: readonly ListedNode[]) {
  const states = statesOf(state, nodes);
  return {
    schema: state.mode,
    version: state.agreed.version,
    dropped: state.agreed.dropped.filter(({ isConfirmed }) => !isConfirmed).map(({ name }) => name),
    nodes: nodes.map(({ id, name, state, agreed }, place) => {
      return { id, name, state, schema: states[place], version: agreed?.version, differs: agreed?.differs };
    }),
  };
}

function table(state: ClusterSchema, nodes: readonly ListedNode[]): string {
  const states = statesOf(state, nodes);
  const rows = nodes.map(({ id, name, state }, place) => [id.slice(0, SHOWN_ID), name, state, states[place]!]);
  const all = [["node", "location", "state", "schema"], ...rows];
  const widths = all[0]!.map((_, column) => Math.max(...all.map((row) => row[column]!.length)));
  const lines = all.map((row) => row.map((text, column) => text.padEnd(widths[column]!)).join("  ").trimEnd());
  const dropped = state.mode === "local" ? [] : state.agreed.dropped.filter(({ isConfirmed }) => !isConfirmed);
  const waiting = dropped.map(({ name }) =>
    `${name} was dropped on one node. To drop it on all nodes, run \`marmot schema --drop ${name}\`.`
  );
  return [`The schema is ${MODES[state.mode]}.`, "", ...lines, ...waiting].join("\n");
}
