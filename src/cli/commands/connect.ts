/** Connects a command to the broker that a database's node uses, and looks up the cluster's nodes. */
import process from "node:process";
import { errors } from "@nats-io/transport-node";
import { ClusterPlanStore } from "../../broker/server/cluster_topology.ts";
import type { ListedNode } from "../../cluster/node_directory.ts";
import { listShortNames } from "../../core/node_names.ts";
import { openAuxiliaryBroker } from "../../cluster/site_databases.ts";
import type { Broker } from "../../core/broker_interface.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../../core/errors.ts";
import { retryBroker } from "../../core/retry.ts";
import { readMemberFile } from "../../state/membership_file.ts";
import { findDatabase, isRunning } from "../../state/data_directory.ts";
import type { SiteLayout } from "../../state/site_file.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { parseStoredFlags } from "../../config/stored_flags.ts";
import { connectServer } from "../../app/broker_provider.ts";
import { readJoinInfo } from "../../app/join_info.ts";
import { buildMemberFlags } from "../../app/join_by_invitation.ts";
import { omitOwnGateway } from "../../app/known_gateways.ts";
import type { OperationContext } from "../../app/operation_context.ts";
import { readConfig } from "../../app/resolve_config.ts";
import { readNodeSecret } from "../../app/saved_settings.ts";
import type { CommandContext } from "./context.ts";
import { waitForStartup } from "../../state/startup.ts";
import { readStatusFile, requestStatus } from "../../state/status.ts";
import { SHORT_ID_LENGTH } from "../../core/format.ts";
import { disconnectOnExit } from "../../nats/disposal.ts";

/** A logger that discards all messages. */
export const SILENT_LOG: Log = { debug() {}, info() {}, warn() {}, error() {} };

/**
 * Connects to the configured NATS server or, by default, to the broker that the node last used.
 * @returns undefined if no server is configured and Marmot has never run on the database
 */
export async function connectNodeBroker(
  given: EffectiveConfig,
  { main, named }: SiteLayout,
  signal: AbortSignal,
): Promise<Broker | undefined> {
  const broker = await connectMainBroker(given, main, signal);
  if (broker === undefined || named === undefined) return broker;
  return await openAuxiliaryBroker(broker, named.name).catch((error) =>
    broker.close().then(() => Promise.reject(error))
  );
}

async function connectMainBroker(
  given: EffectiveConfig,
  dbPath: string,
  signal: AbortSignal,
): Promise<Broker | undefined> {
  if (given.config.natsUrl.length > 0) return await connectServer(given, SILENT_LOG, signal);
  const effective = await loadSavedConnection(dbPath);
  if (effective === undefined) return undefined;
  try {
    return await connectServer(effective, SILENT_LOG, signal);
  } catch (error) {
    if (!(error instanceof BrokerUnreachableError)) throw error;
    return await connectSeedPeer(effective, dbPath, signal) ?? Promise.reject(explainUnreachableBroker(error, dbPath));
  }
}

/** The seed's saved settings name only its own broker. Returns undefined if no other broker accepts it either. */
async function connectSeedPeer(
  effective: EffectiveConfig,
  dbPath: string,
  signal: AbortSignal,
): Promise<Broker | undefined> {
  const plans = new ClusterPlanStore(findDatabase(dbPath, false).folder);
  const plan = readJoinInfo(dbPath)?.isOwn ? plans.read() : undefined;
  const urls = plan?.ready ? plan.members.slice(1).flatMap(({ addresses }) => addresses) : [];
  if (urls.length === 0) return undefined;
  const gateways = { ownAddress: () => undefined, readAuthorities: () => plans.authorities, retriesRejections: true };
  return await connectServer(effective, SILENT_LOG, signal, { urls, gateways }).catch((error) =>
    error instanceof BrokerUnreachableError ? undefined : Promise.reject(error)
  );
}

/** Rewords the error for an embedded broker, where the operator has configured no address that could be checked. */
function explainUnreachableBroker(error: BrokerUnreachableError, dbPath: string): BrokerUnreachableError {
  const place = findDatabase(dbPath, false);
  if (readMemberFile(place.folder) !== undefined || readJoinInfo(dbPath)?.isOwn !== true) return error;
  const reason = isRunning(place)
    ? "this node's broker is not responding. Try again shortly, or check the node's log"
    : `Marmot is not running on ${dbPath}, so its embedded broker is down. Start Marmot first`;
  return new BrokerUnreachableError(`Cannot query the cluster: ${reason}.`, { cause: error.cause });
}

/** Loads the connection settings that the node saved in its data directory, for an embedded or remote broker. */
async function loadSavedConnection(dbPath: string): Promise<EffectiveConfig | undefined> {
  const place = findDatabase(dbPath, false);
  const { folder } = place;
  const member = readMemberFile(folder);
  // A device that has lost its link tests it now, so that it can take part in the command.
  if (readStatusFile(place)?.mayBeOffline !== undefined) await requestStatus(place);
  const flags = member === undefined
    ? readJoinInfo(dbPath)?.flags
    : buildMemberFlags(folder, { ...member, addresses: await omitOwnGateway(folder, [...member.addresses]) });
  if (flags === undefined || !flags.includes("--nats-url")) return undefined;
  const variables = {
    MARMOT_NATS_PASSWORD: readNodeSecret(dbPath, "natsPassword"),
    MARMOT_NATS_TOKEN: readNodeSecret(dbPath, "natsToken"),
    ...process.env,
  };
  return await readConfig({ ...parseStoredFlags(flags), dbPath }, { variables, directory: process.cwd() });
}

/**
 * Finds the node that an operator named.
 * @param name A prefix of the node's ID, its host and database path, or a short name as in the dashboard.
 * @param operation The operation to name in the error message.
 * @throws MarmotError (usage) unless exactly one node matches
 */
export function findNodeByName<N extends Pick<ListedNode, "id" | "name">>(
  name: string,
  nodes: readonly N[],
  operation: string,
): N {
  const matches = nodes.filter((node) =>
    node.id.startsWith(name) || node.name === name || listShortNames(node.name).includes(name)
  );
  // A node chooses its own name, which must not make another's ID ambiguous.
  const exact = nodes.find(({ id }) => id === name);
  if (exact !== undefined) return exact;
  const [node] = matches;
  if (node !== undefined && matches.length === 1) return node;
  // A node that has replaced its disk has the name of its predecessor.
  const ids = matches.map(({ id }) => id.slice(0, SHORT_ID_LENGTH)).join(", ");
  const reason = node === undefined ? "there is no such node" : `more than one node matches, so give its ID (${ids})`;
  throw new MarmotError(`Cannot ${operation}: ${reason}. Run \`marmot nodes\` to list the nodes.`, EXIT.usage);
}

/**
 * Connects to the node's broker, runs `action` and closes the connection.
 * @param connectTimeoutMs How long to retry an unreachable broker, for example during a leader election.
 */
export async function withBroker<T>(
  context: CommandContext,
  action: (broker: Broker) => Promise<T>,
  connectTimeoutMs = 0,
): Promise<T> {
  const broker = await requireBroker(context, connectTimeoutMs);
  await using _connection = disconnectOnExit(broker);
  return await action(broker);
}

export function toOperationContext(context: CommandContext): OperationContext {
  return {
    dbPath: context.dbPath,
    runtime: context.runtime,
    get signal() {
      return context.signal;
    },
    withBroker: (action) => withBroker(context, action),
  };
}

/** Like `withBroker`, but the caller closes the connection. */
export async function requireBroker(
  { effective, dbPath, site, runtime: { clock }, signal }: CommandContext,
  connectTimeoutMs = 0,
): Promise<Broker> {
  const connect = () => connectNodeBroker(effective, site, signal);
  // Retry once after a timeout. On a busy machine, a broker that is reloading its configuration responds late.
  const broker = await retryBroker(connect, clock, signal, connectTimeoutMs).catch((error) =>
    error instanceof BrokerUnreachableError && error.cause instanceof errors.TimeoutError
      ? connect()
      : Promise.reject(error)
  );
  if (broker !== undefined) return broker;
  const place = findDatabase(site.main, false);
  if (!isRunning(place)) {
    throw new MarmotError(`Cannot query the cluster: Marmot has never run on ${dbPath}. Start it first.`, EXIT.usage);
  }
  const reason = await waitForStartup(place, clock, () => readJoinInfo(site.main) !== undefined) ??
    readStatusFile(place)?.problems?.find(({ subject }) => subject === "broker")?.reason ?? "See its log.";
  const message = `Cannot query the cluster: this node has not reached its broker yet. ${reason}`;
  return await connect() ?? Promise.reject(new BrokerUnreachableError(message));
}
