/** `marmot schema`: whether all nodes have the same schema, how it comes to that, and who decides where it does not. */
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
  replicated: "replicated: a change that is made on one node travels to all",
  local: "local: each node migrates its own. `marmot schema replicated` lets changes travel",
};

/** @throws MarmotError */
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
    if (drop !== undefined) return `All nodes drop ${drop}.`;
    if (decide) return "All nodes get the schema as it is here. `marmot schema` shows how far they are.";
    const state = await readClusterSchema(registry);
    if (mode !== undefined) return `The schema is ${MODES[mode]}.`;
    const nodes = await listNodes(broker, asking.runtime, asking.signal);
    return toJson === undefined ? table(state, nodes) : toJson(report(state, nodes));
  });
}

async function requireReplicated({ registry }: Broker): Promise<void> {
  if ((await readClusterSchema(registry)).mode === "replicated") return;
  throw new MarmotError(
    "Cannot decide for all nodes: the schema is local, so change it on each of them, or run `marmot schema replicated`.",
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

/** A node of an older version would keep its schema, and let rows wait. It holds a lease, and says nothing of its schema. */
async function requireNewNodes(asking: Asking, { registry, ...broker }: Broker): Promise<void> {
  const nodes = await listNodes({ registry, ...broker }, asking.runtime, asking.signal);
  const isAgreed = (await readClusterSchema(registry)).agreed.version > 0;
  if (!isAgreed && new Set(nodes.map(({ schema }) => schema)).size > 1) {
    // nobody knows yet whether a column was added on one node or dropped on the other: it would come back, and fail writes
    throw new MarmotError(
      "Cannot let the schema travel: the nodes have different ones, as `marmot schema` shows. Run the migrations of one " +
        "on the others first.",
      EXIT.refused,
    );
  }
  const saying = new Set(nodes.filter(({ agreed }) => agreed !== undefined).map(({ id }) => id));
  const others = (await withDatabase(asking, readOrigins)).filter((id) => !saying.has(id));
  for (const id of others) {
    const lease = await textKey(`lease.${id}`).get(registry);
    if (lease === undefined) continue;
    throw new MarmotError(
      `Cannot let the schema travel: the node ${id.slice(0, SHOWN_ID)} has an older Marmot, which would not follow. ` +
        "Update it first.",
      EXIT.refused,
    );
  }
}

function stateOf({ agreed }: ClusterSchema, node: ListedNode): string {
  if (node.agreed === undefined) return "not known: its Marmot is older";
  const behind = agreed.version - node.agreed.version;
  const states = [
    ...(behind > 0 ? [`behind by ${behind} ${behind === 1 ? "change" : "changes"}`] : []),
    ...(node.agreed.differs.length > 0 ? [`different: ${node.agreed.differs.join(", ")}`] : []),
  ];
  return states.length === 0 ? "equal" : states.join("; ");
}

/** Where each node migrates its own schema, what most of them have is taken for right. */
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
  const all = [["node", "where", "state", "schema"], ...rows];
  const widths = all[0]!.map((_, column) => Math.max(...all.map((row) => row[column]!.length)));
  const lines = all.map((row) => row.map((text, column) => text.padEnd(widths[column]!)).join("  ").trimEnd());
  const dropped = state.mode === "local" ? [] : state.agreed.dropped.filter(({ isConfirmed }) => !isConfirmed);
  const waiting = dropped.map(({ name }) =>
    `${name} was dropped on one node: \`marmot schema --drop ${name}\` drops it on all`
  );
  return [`The schema is ${MODES[state.mode]}.`, "", ...lines, ...waiting].join("\n");
}
