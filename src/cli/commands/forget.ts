/** `marmot forget`: revokes a node's access and removes the node from the node directory, or clears a fault. */
import { requireBothOperands } from "../../app/resolve_config.ts";
import {
  type Access,
  listOpenInvitations,
  mayHavePeerSecret,
  publishRevocation,
  readAccess,
} from "../../broker/gateway/access_registry.ts";
import { computeRevocationProgress } from "../../broker/gateway/revocation_progress.ts";
import { GatewayStore } from "../../broker/gateway/store.ts";
import {
  type BrokerCandidate,
  type BrokerTopology,
  readTopology,
  requestReplacement,
  withdrawCandidate,
} from "../../broker/server/cluster_topology.ts";
import { clearFaults, isFaultId, readRecordedFaults } from "../../cluster/fault_records.ts";
import { type ListedNode, listNodes, removeFromDirectory } from "../../cluster/node_directory.ts";
import { listVanished, removeVanished, type VanishedNode } from "../../cluster/vanished_nodes.ts";
import type { Broker, Registry } from "../../core/broker_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { formatCommand, joinLines, SHORT_ID_LENGTH } from "../../core/format.ts";
import { formatCommandOn } from "../../core/suggested_commands.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { readMemberFile } from "../../state/membership_file.ts";
import { awaitConfirmation } from "./invitations.ts";
import { findNodeByName, withBroker } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";
import { isCandidateReachable } from "../../broker/autocluster/candidates.ts";
import { DATABASES_KEY, DIRECTORIES_KEY, openAuxiliaryBroker } from "../../cluster/site_databases.ts";
import { FILES_DATABASE } from "../../state/site_file.ts";
import { listUnlistedMembers } from "../../broker/gateway/unlisted_members.ts";

const REPLACE_SECRET = "Run `marmot cluster shrink`, forget the node, then run `marmot cluster grow`";
const SEE_MANUAL = 'See "Revoking access" in docs/operate/security.md';
const PEER_SECRET_REMAINS = "Warning: if the machine has the secret of --peers, it can join again. " +
  "To prevent that, replace the secret on the other nodes.";

/**
 * Forgets a node.
 * @param name See `findNodeByName`.
 * @throws MarmotError if the node cannot be locked out, or if a gateway does not confirm the revocation
 */
export async function forget(context: CommandContext, name: string, force: boolean): Promise<Report> {
  requireBothOperands(context.effective, name, "a database and a node, as in `marmot forget app.db NODE`");
  return await withBroker(context, async (broker) => {
    const { registry } = broker;
    const forgotten = await forgetSitePart(registry, name);
    if (forgotten !== undefined) return forgotten;
    if (isFaultId(name)) return await forgetFault(broker, name, context.dbPath);
    const nodes = await listNodes(broker, context.runtime, context.signal);
    const unlisted = (await listUnlistedMembers(registry, nodes)).map((node) => ({ ...node, pending: 0 }));
    const vanished = [...await listVanished(registry, nodes), ...unlisted]
      .map((node): VanishedNode & Pick<ListedNode, "state"> => ({ ...node, state: "silent" }));
    const found = findNodeByName(name, [...nodes, ...vanished], `forget ${name}`);
    const members = await findAuxiliaryEntries(context, broker, found);
    const node = { ...found, pending: members.reduce((sum, { entry }) => sum + entry.pending, found.pending) };
    const { folder } = findDatabase(context.dbPath, false);
    const reject = (reason: string | undefined) => {
      if (reason !== undefined) throw new MarmotError(`Cannot forget ${name}: ${reason}.`, EXIT.refused);
    };
    const before = await readTopology(registry);
    reject(brokerObstacle(node, before, force));
    reject(nodeObstacle(node, nodes, readMemberFile(folder)?.key, force));
    const listed = isNamesake(node, nodes, before) ? undefined : findPlanMember(node, before);
    // A node that has replaced its database runs the same broker under a new ID.
    const host = listed === undefined || await isCandidateReachable(listed) ? undefined : listed;
    if (listed !== host && node.key !== undefined) reject("its gateway still responds. Stop its broker's node first");
    const mayRejoin = mayHavePeerSecret(await readAccess(registry), node.key);
    if (host !== undefined) await requestReplacement(registry, host.key);
    // The first node reports no key, but the plan has it.
    const key = node.key ?? host?.key;
    const hasExpired = isFormerFirstNode(node, nodes, before);
    const lines = key === undefined
      ? [describeKeyless(node, hasExpired)]
      : [`Forgot ${node.name}.`, ...await revokeKey(context, registry, key, nodes)];
    if (host !== undefined) lines.push("A spare node replaces its broker at once, or else the next node that joins.");
    // The cluster may have selected the node as a broker since the first check.
    const brokers = await readTopology(registry);
    reject(brokerObstacle(node, brokers, force));
    const knowsSecret = host !== undefined || knowsClusterSecret(node, brokers);
    if (knowsSecret) {
      lines.push(
        `Warning: the machine is NOT locked out, because it still has the brokers' shared secret. ${SEE_MANUAL}.`,
      );
    }
    if (mayRejoin) lines.push(PEER_SECRET_REMAINS);
    for (
      const member of [...members, ...[node, ...listOtherEntries(node, nodes)].map((entry) => ({ registry, entry }))]
    ) {
      await clearFaults(member.registry, member.entry.id);
      await removeFromDirectory(member.registry, [member.entry.id]);
    }
    await removeVanished(registry, node.id);
    if (node.pending > 0) {
      lines.push(`${node.pending} changes that existed only on that node at ${node.time} are lost.`);
    }
    if (node.state !== "runs") lines.push(describeUnknownChanges(node.name));
    if (nodes.some(({ backup }) => backup) && nodes.every(({ id, backup }) => id === node.id || !backup)) {
      lines.push("Warning: the backup has ended, because no other node has --store. Restart one with that option.");
    }
    const lockedOut = (node.key !== undefined || hasExpired) && !knowsSecret && !mayRejoin;
    const lostChanges = node.state === "runs" || node.pending > 0 ? node.pending : null;
    return { text: joinLines(lines), json: { id: node.id, name: node.name, lockedOut, lostChanges, notes: lines } };
  });
}

/** A reader or a device can have several IDs, which end with its key. */
function listOtherEntries({ id, key }: VanishedNode, nodes: readonly ListedNode[]): ListedNode[] {
  return nodes.filter((node) => node.role !== undefined && node.key === key && node.id !== id);
}

type NodeIdentity = Pick<ListedNode, "key" | "name" | "server"> & Partial<Pick<ListedNode, "state">>;

/** Returns why a current or former broker node cannot be forgotten. Revoking its key would not block its routes. */
export function brokerObstacle(node: NodeIdentity, brokers: BrokerTopology, force: boolean): string | undefined {
  const isReplaceable = brokers.cluster?.ready && (node.state === "stopped" || node.state === "silent");
  if (!isReplaceable && brokers.cluster?.members.some(({ key }) => key === node.key)) {
    return `it runs one of the cluster's brokers and has their shared secret. ${REPLACE_SECRET}`;
  }
  if (force || !knowsClusterSecret(node, brokers)) return undefined;
  return "it has run one of the cluster's brokers, and their shared secret still gives it access. " +
    `${node.key === undefined ? SEE_MANUAL : REPLACE_SECRET}. If its disk was destroyed or erased, use --force instead`;
}

function knowsClusterSecret(node: NodeIdentity, brokers: BrokerTopology): boolean {
  if (brokers.cluster?.ready !== true) return false;
  return (node.key !== undefined && node.key in brokers.servers) || findPlanMember(node, brokers) !== undefined;
}

function findPlanMember(
  { key, name, server }: NodeIdentity,
  { cluster, servers }: BrokerTopology,
): BrokerCandidate | undefined {
  if (cluster?.ready !== true) return undefined;
  if (key !== undefined) return cluster.members.find((member) => member.key === key);
  // The seed node reports no key.
  const seed = cluster.members[0]!;
  return seed.name === name || (server !== undefined && servers[seed.key] === server) ? seed : undefined;
}

/** Returns true if the node has only the name of the first node, whose broker another entry names. */
function isNamesake(node: NodeIdentity, nodes: readonly NodeIdentity[], brokers: BrokerTopology): boolean {
  const server = brokers.servers[findPlanMember(node, brokers)?.key ?? ""];
  if (node.key !== undefined || server === undefined || node.server === server) return false;
  return nodes.some((other) => other.server === server);
}

/** Returns true if the node ran the first broker until another node kept its own in a shrink or a takeover. */
function isFormerFirstNode(node: NodeIdentity, nodes: readonly ListedNode[], brokers: BrokerTopology): boolean {
  const isAutomatic = brokers.single || brokers.over !== undefined || brokers.cluster?.ready === true;
  if (!isAutomatic || node.key !== undefined || node.server === undefined || findPlanMember(node, brokers)) {
    return false;
  }
  // A node that has replaced its database keeps its key under a new ID.
  return !nodes.some(({ state, name, server }) => state === "runs" && (name === node.name || server === node.server));
}

function describeKeyless({ name }: NodeIdentity, hasExpired: boolean): string {
  if (hasExpired) return `Forgot ${name}. Its key has been invalid since the cluster continued without its broker.`;
  return `Forgot ${name} in the node list only. No access was revoked: the node did not join by invitation, and can ` +
    "reconnect until you replace the credentials that it uses.";
}

/** Returns why forgetting the node would be ineffective or unsafe, or undefined if it can be forgotten. */
function nodeObstacle(
  node: VanishedNode & Pick<ListedNode, "state">,
  nodes: readonly ListedNode[],
  ownKey: string | undefined,
  force: boolean,
): string | undefined {
  if (node.key === undefined) {
    if (node.state === "runs") {
      return "it is running, and has no key to revoke because it did not join by invitation. Stop it first";
    }
  } else if (node.key === ownKey) {
    return "this command connects with that node's key and could not confirm the revocation. Run it on another node";
  } else if (!force) {
    const other = nodes.find(({ id, key, state }) => key === node.key && id !== node.id && state === "runs");
    if (other !== undefined) return `${other.name} is running with the same key. Use --force to lock out both nodes`;
  }
  if (node.pending === 0 || force) return undefined;
  return `${node.pending} changes existed only on that node at ${node.time} and would be lost. ` +
    "Run the node until it has published them, or use --force";
}

function describeUnknownChanges(name: string): string {
  return "Warning: the node is offline, so it is unknown how many unsent changes it has. Keep its disk until " +
    `you have checked \`${formatCommandOn("status", name)}\` there. If it joins again, it publishes them.`;
}

/** Returns the lines to print, once every running gateway has confirmed the revocation. */
async function revokeKey(
  context: CommandContext,
  registry: Registry,
  key: string,
  nodes: readonly ListedNode[],
): Promise<string[]> {
  const { folder } = findDatabase(context.dbPath, false);
  const store = new GatewayStore(folder);
  const isInviter = store.admittedKeys().includes(key);
  const before = await readAccess(registry);
  const reported = listOpenInvitations(before).filter(({ expires }) => expires >= Date.now());
  const voided = [...reported, ...store.activeInvitations(Date.now())].filter(({ used }) => used.includes(key));
  await publishRevocation(registry, key);
  // The local gateway watches its files, and so needs no notification from the registry.
  if (isInviter) store.revoke([key]);
  await withdrawCandidate(registry, key);
  const running = nodes.filter(({ state }) => state === "runs");
  const isRemovedAtSeed = isInviter && readMemberFile(folder) === undefined;
  const { unconfirmed, offline } = await awaitConfirmation(context, async () => {
    const [access, brokers] = await Promise.all([readAccess(registry), readTopology(registry)]);
    return computeRevocationProgress(key, { access, brokers, running, isRemovedAtSeed });
  }, ({ unconfirmed }) => unconfirmed.length === 0);
  if (unconfirmed.length > 0) {
    throw new MarmotError(
      `The node may still have access: the revocation is recorded, but ${
        unconfirmed.join(" and ")
      } did not confirm it. ` +
        "Start or upgrade Marmot there and check its log, then repeat this command.",
      EXIT.failure,
    );
  }
  // The node may have volunteered as a broker again before it was disconnected.
  await withdrawCandidate(registry, key);
  const invite = formatCommand("invite", context.dbPath);
  return [
    "Its key and the invitation that it used are revoked.",
    ...new Set(
      voided.map(({ id }) =>
        `Invitation ${id.slice(0, SHORT_ID_LENGTH)} had uses left. New nodes need a new one from \`${invite}\`.`
      ),
    ),
    ...describeFormerInvitations(key, before, context.dbPath),
    ...offline.map((name) => `${name} is offline and will apply the revocation when it returns.`),
  ];
}

/** Names the invitations that a reader or a device may have used with a former key, if the registry does not say which. */
function describeFormerInvitations(key: string, access: Access, dbPath: string): string[] {
  const { roles = {}, invitations = [], left = [], revoked } = access;
  if (!(key in roles) || invitations.some(({ role, used }) => role === undefined && used.includes(key))) return [];
  return listOpenInvitations(access).filter(({ id, role, used, spent, expires }) => {
    const isValid = expires >= Date.now() && ![id, ...used].some((entry) => revoked.includes(entry));
    return isValid && role === undefined && (spent > 0 || used.some((former) => left.includes(former)));
  }).map(({ id }) => id.slice(0, SHORT_ID_LENGTH)).map((id) =>
    `Warning: invitation ${id} still admits full members. If the node had it before its role, run ` +
    `\`${formatCommand("invite", dbPath)} --revoke ${id}\`.`
  );
}

/** Clears a recorded fault, in whichever of the site's databases it is. */
async function forgetFault(main: Broker, id: string, dbPath: string): Promise<Report> {
  const names = await DATABASES_KEY.get(main.registry);
  const auxiliaries = await Promise.all(names.map((name) => openAuxiliaryBroker(main, name)));
  for (const { registry } of [main, ...auxiliaries]) {
    for (const [nodeId, faults] of await readRecordedFaults(registry)) {
      const fault = faults.find((one) => one.id === id);
      if (fault === undefined) continue;
      await clearFaults(registry, nodeId, [id]);
      const notes = [
        `Cleared the fault ${fault.code} of node ${nodeId.slice(0, SHORT_ID_LENGTH)}. It returns if its cause remains.`,
      ];
      return { text: joinLines(notes), json: { name: id, notes } };
    }
  }
  throw new MarmotError(
    `Cannot forget ${id}: the cluster has no such fault. To list the faults, run \`${
      formatCommand("nodes", dbPath)
    }\`.`,
    EXIT.usage,
  );
}

/** Lets nodes write without a database or a directory. Returns undefined if the site has none of that name. */
async function forgetSitePart(registry: Registry, given: string): Promise<Report | undefined> {
  const name = await removeDatabase(registry, given) ?? await removeDirectory(registry, given);
  if (name === undefined) return undefined;
  const notes = [
    `The site no longer requires ${name}. Its files and backups are kept.`,
    "Remove it from every node's command, because a node that starts with it adds it again.",
  ];
  return { text: notes.join("\n"), json: { name, notes } };
}

async function removeDatabase(registry: Registry, given: string): Promise<string | undefined> {
  const names = await DATABASES_KEY.get(registry);
  // A database that is named after an option cannot be an operand with its dashes.
  const name = [given, `--${given}`].find((candidate) => names.includes(candidate));
  if (name === undefined) return undefined;
  if (name === FILES_DATABASE) await DIRECTORIES_KEY.set(registry, []);
  await DATABASES_KEY.update(registry, (names) => names.filter((other) => other !== name));
  return name;
}

/** The trailing slash is needed only for a directory that is named like a database. */
async function removeDirectory(registry: Registry, given: string): Promise<string | undefined> {
  const name = given.replace(/\/$/, "");
  if (!(await DIRECTORIES_KEY.get(registry)).includes(name)) return undefined;
  await DIRECTORIES_KEY.update(registry, (names) => names.filter((other) => other !== name));
  return `${name}/`;
}

/** Finds a node's entries in the node directories of the other databases, in which it has other IDs. */
async function findAuxiliaryEntries(
  { runtime, signal }: CommandContext,
  main: Broker,
  node: Pick<ListedNode, "id">,
): Promise<{ readonly registry: Registry; readonly entry: ListedNode }[]> {
  const find = async (name: string) => {
    const broker = await openAuxiliaryBroker(main, name);
    const entries = await listNodes(broker, runtime, signal);
    return entries.filter(({ mainNode }) => mainNode === node.id).map((entry) => ({
      registry: broker.registry,
      entry,
    }));
  };
  return (await Promise.all((await DATABASES_KEY.get(main.registry)).map(find))).flat();
}
