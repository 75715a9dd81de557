/** Starts a node whose command lists its peers: it continues as a member, joins their cluster, or creates it. */
import { existsSync } from "node:fs";
import { encodeInvitation, type Invitation } from "../broker/gateway/invitation.ts";
import { derivePeerInvitation, readPeerSecret } from "../broker/gateway/peer_secret.ts";
import { listPeerAddresses, surveyPeers } from "../broker/gateway/peer_survey.ts";
import { ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { getBrokerFiles } from "../broker/server/files.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import type { Config } from "../config/options.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../core/errors.ts";
import { waitForBroker } from "../core/retry.ts";
import type { Log } from "../core/runtime_interface.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { readFormerMember, readMemberFile, writeMemberFile } from "../state/membership_file.ts";
import { readFormerNode } from "../state/metadata_backup.ts";
import { selectMembers } from "./founding_decision.ts";
import { type MemberConnection, resolveMembership } from "./join_by_invitation.ts";
import { getGatewayAddress, listAdvertisedAddresses } from "./local_addresses.ts";
import type { HoldingsContext } from "./node_holdings.ts";
import { searchPeers } from "./peer_search.ts";

/** Kept short, because a member's start waits for it. */
const MEMBER_SURVEY_TIMEOUT_MS = 2_000;

interface PeerStart extends HoldingsContext {
  /** See `StartRequest`. */
  readonly isTransient?: boolean;
}

/** An invitation or an external server takes precedence over the list. */
export function startsFromPeers({ peers, join, natsUrl }: Config): boolean {
  return peers.length > 0 && join === undefined && natsUrl.length === 0;
}

/** Like `resolveMembership`. Returns undefined if the node has its own broker, or is to create the cluster. */
export async function resolvePeerMembership(start: PeerStart): Promise<MemberConnection | undefined> {
  const { given, given: { config }, isTransient, runtime, runtime: { log }, signal } = start;
  const { folder } = resolveDatabasePaths(config.dbPath!);
  const hasCluster = holdsCluster(folder);
  const outsider = describeOutsider(config);
  if (outsider !== undefined) {
    if (!hasCluster) throw new MarmotError(`Cannot start a new node: ${outsider}.`, EXIT.usage);
    log.warn("the list of peers does not protect this cluster", { reason: outsider });
  }
  if (hasCluster) {
    const secret = readSecretAsMember(config, log);
    if (secret === undefined) return await resolveMembership(given, log, signal);
    await checkMembership(start, secret);
    if (readMemberFile(folder)?.invitation !== "") return await continueAsMember(start, secret);
  }
  const mayFound = !hasCluster && !isTransient && config.broker === "auto";
  const enter = async () => {
    const members = await searchPeers(start, mayFound);
    if (members === "found") return void log.info("no listed node has a cluster; creating one");
    // The membership keeps these addresses. A node's first one is its own name, if the list has that before a group's.
    const gateways = Map.groupBy(members, ({ authority }) => authority).values().map(([first]) => first!.address);
    const invitation = buildInvitation([...gateways], members[0]!.authority, readPeerSecret(config.peerSecretFile!));
    return await resolveMembership(
      { ...given, config: { ...config, join: encodeInvitation(invitation) } },
      log,
      signal,
    );
  };
  // A gateway refuses if its secret was replaced after it had answered.
  const mayPass = (error: unknown) =>
    error instanceof BrokerUnreachableError || (error instanceof MarmotError && error.exitCode === EXIT.refused);
  return await waitForBroker("cannot join yet; asking the listed nodes again", enter, runtime, signal, mayPass);
}

/**
 * Lets the node that creates the cluster also create or restore the database, even if its first attempt was interrupted.
 * @param effective the configuration with the flags of the membership, which give every other node a `natsUrl`
 */
export function allowFounding(effective: EffectiveConfig): EffectiveConfig {
  const { config } = effective;
  if (!startsFromPeers(config) || readOwnCluster(config) !== undefined) return effective;
  return { ...effective, config: { ...config, create: true } };
}

/**
 * A node that is listed alone asks nobody else before it creates a cluster, so its cluster must have no other node. A
 * name for several nodes is no better, because each of them may at first resolve it only to itself.
 */
function describeOutsider(config: Config): string | undefined {
  const [only, ...others] = listPeerAddresses(config.peers);
  const own = listAdvertisedAddresses(getGatewayAddress(config), config.advertiseAddr);
  if (others.length > 0 || own.some((address) => address.toLowerCase() === only!.toLowerCase())) return undefined;
  return `--peers lists only ${only}, which would start a second cluster after losing its disk. Add the other ` +
    "nodes to the list on every node. If that name is this node's, also give it as --advertise-addr";
}

/** A broker counts from its first start, because it may have admitted a node since. */
function holdsCluster(folder: string): boolean {
  const records = [readMemberFile(folder), readFormerMember(folder), new ClusterPlanStore(folder).read()];
  return records.some((record) => record !== undefined) || existsSync(getBrokerFiles(folder).folder);
}

/** A member has its own key, so it needs the secret only to admit others. */
function readSecretAsMember({ peerSecretFile }: Config, log: Log): string | undefined {
  try {
    return readPeerSecret(peerSecretFile!);
  } catch (error) {
    if (!(error instanceof MarmotError)) throw error;
    log.warn("this node admits no listed node until its secret is usable", { reason: error.message });
    return undefined;
  }
}

/** Ends the saved membership if the cluster has forgotten this node, as after scaling in, so that it joins again. */
async function checkMembership({ given: { config }, runtime: { log }, signal }: PeerStart, secret: string) {
  const { folder } = resolveDatabasePaths(config.dbPath!);
  const [member, own] = [readMemberFile(folder), readOwnCluster(config)];
  const deadline = AbortSignal.any([signal, AbortSignal.timeout(MEMBER_SURVEY_TIMEOUT_MS)]);
  const others = selectMembers(await surveyPeers(config.peers, secret, deadline, { key: member?.key }));
  signal.throwIfAborted();
  const stranger = own && others.find(({ cluster = own }) => cluster !== own);
  if (stranger) {
    log.warn("a listed node belongs to another cluster, and does not replicate with this one", {
      node: stranger.address,
    });
  }
  if (member === undefined || !others.some(({ isRevoked }) => isRevoked)) return;
  log.warn("the cluster has forgotten this node; joining again with the secret");
  writeMemberFile(folder, { ...member, invitation: "" });
}

/** The invitation lets the member find its cluster after all brokers that it knew were replaced. */
async function continueAsMember({ given, runtime: { log }, signal }: PeerStart, secret: string) {
  const connection = await resolveMembership(given, log, signal);
  const authority = readMemberFile(resolveDatabasePaths(given.config.dbPath!).folder)?.authority;
  if (connection === undefined || authority === undefined) return connection;
  return { ...connection, invitation: buildInvitation(listPeerAddresses(given.config.peers), authority, secret) };
}

function buildInvitation(addresses: readonly string[], authority: string, secret: string): Invitation {
  return { addresses, authority, secret: derivePeerInvitation(secret), expires: Number.MAX_SAFE_INTEGER };
}

function readOwnCluster({ dbPath }: Config): string | undefined {
  return readFormerNode({ ...resolveDatabasePaths(dbPath!), created: false })?.cluster;
}
