/**
 * Chooses what a starting node does with its database file. The manual has the same rules as a table, in
 * docs/reference/starts.md.
 */

/** What a node can find out on its own disk. */
export interface LocalFacts {
  /** An "empty" file has zero bytes. */
  readonly file: "missing" | "empty" | "present";
  /** Marmot's tables in the file. They are "foreign" if they name a node that the data directory does not know. */
  readonly tables: "none" | "own" | "foreign";
  /** The file has only empty tables and a migration history. */
  readonly isBlank: boolean;
  /** The data directory records a cleanup. */
  readonly isCleaned: boolean;
  /** The file records that its cluster had other nodes. */
  readonly hadPeers: boolean;
  /** A node has run in the data directory. */
  readonly hasFormerNode: boolean;
  readonly hasBrokerDirectory: boolean;
  /** Another Marmot process runs on the file. */
  readonly isInUse: boolean;
}

/** What the node's command allows, and where the node could get a database from. */
export interface SetupFacts {
  readonly hasNewInvitation: boolean;
  /** The node runs a broker of a cluster other than the invitation's. It is unknown if that cluster is unreachable. */
  readonly runsOtherBroker: boolean | "unknown";
  /** The invitation is for a cluster other than the first node's. It is unknown if that cluster is unreachable. */
  readonly invitesElsewhere: boolean | "unknown";
  /** The node's broker is one of several, and cannot run without the others. */
  readonly isClustered: boolean;
  /** The other brokers have revoked the first node's key. */
  readonly wasForgotten: boolean;
  /** The node joined by invitation, and has since become the first node through a shrink or a takeover. */
  readonly wasInvited: boolean;
  /** The node ran the only broker, and another node has taken over from it. */
  readonly wasTakenOver: boolean;
  readonly isInvited: boolean;
  /** The node uses an embedded broker, and is not configured to connect it to any other. */
  readonly isSeed: boolean;
  /** No other node has ever joined that broker. */
  readonly hasLoneBroker: boolean;
  readonly create: boolean;
  readonly startOver: boolean;
  /** The node has run here before, may heal, and its cluster has another copy of the database. */
  readonly canRecover: boolean;
  /** The node has a store, and has not yet looked for a backup in it. */
  readonly hasUnreadStore: boolean;
}

/** How the file compares with the cluster. */
export interface ClusterFacts {
  /** The file has appeared under a running node. */
  readonly isReplacement: boolean;
  readonly heal: boolean;
  readonly isConnected: boolean;
  /** The broker can transfer snapshots. */
  readonly canTransfer: boolean;
  /** The other nodes have had enough time to start or to reconnect. */
  readonly hasWaited: boolean;
  /** The data directory belongs to a node of this cluster. */
  readonly isMember: boolean;
  /** That node is the cluster's only one. */
  readonly isAlone: boolean;
  readonly hasRunningPeer: boolean;
  /** The file has the rows that it had at its cleanup. */
  readonly isUnchanged: boolean;
  /** The file is not the one that was cleaned. */
  readonly isRecreated: boolean;
  /** Another cleaned node was given this file's rows. */
  readonly isChosen: boolean;
  /** Whether all nodes were cleaned, and have the same rows. */
  readonly cleanedNodes: "incomplete" | "equal" | "different";
  /** The streams have changes that the file has not seen. */
  readonly isBehind: boolean;
  /** This start has saved a copy of the file. */
  readonly hasCopy: boolean;
  /** The file starts a new cluster, or it has the cluster's initial rows and the streams are complete. */
  readonly canReplay: boolean;
  /** The file has the cluster's initial rows. Ask `canReplay` first. */
  readonly hasInitialRows: boolean;
  /** The file has the current rows of a running node. */
  readonly equalsPeer: boolean;
  /** The node that foreign tables name. It is "here" if it last ran at this host and path, and has stopped. */
  readonly original: "running" | "stopped" | "here" | "forgotten" | "in another cluster";
  /** The foreign tables have unpublished changes, or a partly applied transaction or migration. */
  readonly hasPendingWork: boolean;
}

export type StartFacts = LocalFacts & SetupFacts & ClusterFacts;

/** After one of these actions, the facts have changed, and the node decides again. */
type Preparation =
  | "redeem invitation"
  | "ignore invitation"
  | "change cluster"
  | "rejoin successor"
  | "rejoin without broker"
  | "download"
  | "recover"
  | "retire broker"
  | "restore backup"
  | "warn about backup"
  | "keep copy";

type Admission =
  | "continue"
  | "become new node"
  | "resume"
  | "start afresh"
  | "replay"
  | "replay own history"
  | "adopt"
  | "replace"
  | "replace copy";

export type Wait = "wait for broker" | "wait for cleaned nodes" | "wait for equal rows" | "wait for peer";

export type Rejection =
  | "reject: in use"
  | "reject: runs own broker"
  | "reject: runs other broker"
  | "reject: missing file"
  | "reject: missing directory"
  | "reject: leftover directory"
  | "reject: other cluster"
  | "reject: copied or moved"
  | "reject: only copy"
  | "reject: not initial rows"
  | "reject: different rows";

export type StartDecision = Preparation | Admission | Wait | Rejection;

/** Reads only the facts on which the result depends, because some take a broker or a download to find out. */
export function decideStart(facts: StartFacts): StartDecision {
  if (facts.hasNewInvitation) return decideInvitation(facts);
  const preparation = decidePreparation(facts);
  if (preparation !== undefined) return preparation;
  if (facts.tables === "none") return decidePlainFile(facts);
  if (facts.tables === "own") return "continue";
  // Otherwise nothing says that this is not the original. The node's lease detects a second process.
  const isOtherNode = facts.isInvited || (facts.hasFormerNode && facts.isMember);
  return isOtherNode ? decideCopy(facts) : "continue";
}

/** A node must not take a broker away from the other nodes of its cluster, unless its database has been given up. */
function decideInvitation(facts: StartFacts): StartDecision {
  if (facts.file !== "missing" && facts.isInUse) return "reject: in use";
  if (facts.wasTakenOver) return "rejoin successor";
  if (facts.file === "present" && facts.hasBrokerDirectory && facts.tables !== "none") return decideFirstNode(facts);
  if (facts.runsOtherBroker === false) return "redeem invitation";
  // After a full stop, the invitation's brokers may be waiting for this one.
  if (facts.runsOtherBroker === "unknown" && facts.tables === "own") return "ignore invitation";
  return facts.file === "missing" && !facts.isInUse ? "change cluster" : "reject: runs other broker";
}

/** All nodes may share one command, whose invitation is renewed for the others. */
function decideFirstNode(facts: StartFacts): StartDecision {
  if (facts.invitesElsewhere === true) return "reject: runs own broker";
  if (facts.isClustered) return facts.wasForgotten ? "rejoin without broker" : "ignore invitation";
  // An unreachable issuer may have taken over, or be the cluster that this node was meant to join.
  return facts.invitesElsewhere === false || facts.wasInvited ? "ignore invitation" : "reject: runs own broker";
}

/** Returns undefined once the node has the file and the broker with which it will run. */
function decidePreparation(facts: StartFacts): StartDecision | undefined {
  if (facts.file !== "present" && facts.isInvited) return "download";
  if (facts.file === "missing" && !facts.create) return facts.canRecover ? "recover" : "reject: missing file";
  if (facts.isSeed && facts.isCleaned && facts.tables === "none" && facts.hasLoneBroker) return "retire broker";
  if (facts.startOver) return undefined;
  // A new broker would not know the other nodes, so it could not even report that they are cut off.
  const needsNewBroker = facts.isSeed && !facts.hasBrokerDirectory;
  if (needsNewBroker && facts.tables === "foreign" && facts.hadPeers) return "reject: missing directory";
  if (!facts.hasUnreadStore) return undefined;
  if (facts.file !== "present") return facts.create ? "restore backup" : undefined;
  if (facts.isCleaned || facts.tables !== "none") return undefined;
  // A file with rows may be the result of `marmot restore`, or come from a surviving node.
  return facts.isBlank ? "restore backup" : "warn about backup";
}

/** Pending changes can be published exactly once only under the ID of the node that captured them. */
function decideCopy(facts: StartFacts): StartDecision {
  if (facts.original === "in another cluster") return "reject: other cluster";
  if (facts.original === "here") return "continue";
  if (!facts.hasPendingWork) return needsCopy(facts) ? "keep copy" : "become new node";
  if (facts.original === "forgotten") return "continue";
  return facts.original === "running" && facts.heal ? "replace copy" : "reject: copied or moved";
}

function decidePlainFile(facts: StartFacts): StartDecision {
  if (!facts.isConnected) return facts.isCleaned && facts.isUnchanged ? resume(facts) : "wait for broker";
  const isCleanedMember = facts.isMember && facts.isCleaned;
  const isAlone = facts.isMember && facts.isAlone;
  // Replaying the streams would silently undo what was done to a cleaned file, and serve old rows on a running node.
  if (isCleanedMember) {
    const decision = decideCleanedFile(facts);
    if (decision !== undefined) return decision;
  } else if (!facts.isReplacement || isAlone) {
    // The rows are compared last, because no trigger captures a write between the comparison and the installation.
    const replay = facts.isMember && facts.isBehind ? "replay own history" : "replay";
    const action = needsCopy(facts) ? "keep copy" : replay;
    if (facts.canReplay) return action;
    if (!facts.canTransfer) return "reject: not initial rows";
  }
  if (isAlone) return "reject: only copy";
  if (!facts.hasRunningPeer) {
    if (!facts.isMember) return isExpendable(facts) ? "wait for peer" : "reject: not initial rows";
    const isSecondAttempt = isCleanedMember && facts.hasBrokerDirectory && facts.isRecreated && facts.isBlank;
    return isSecondAttempt && facts.hasWaited ? "reject: leftover directory" : "wait for peer";
  }
  if (facts.equalsPeer) return "adopt";
  return isExpendable(facts) ? "replace" : "reject: different rows";
}

/** Returns true if the node is meant to be in this cluster, and the operator need not choose between two sets of rows. */
function isExpendable(facts: StartFacts): boolean {
  if (!facts.heal || !(facts.isMember || facts.isInvited)) return false;
  return facts.isReplacement || facts.isBlank || (!facts.isCleaned && facts.hasInitialRows);
}

/** Returns undefined if only a running node can decide. */
function decideCleanedFile(facts: StartFacts): StartDecision | undefined {
  if (facts.isUnchanged) {
    if (facts.isAlone || !facts.isBehind) return resume(facts);
    // The operator may have given this file to all nodes precisely because it has missed a change.
    if (!facts.isChosen) return facts.hasWaited || facts.hasRunningPeer ? resume(facts) : "wait for cleaned nodes";
  }
  if (facts.cleanedNodes === "equal") return "start afresh";
  // Another node may yet be given the same rows, and may need this node's broker to say so.
  if (facts.cleanedNodes === "different") return "wait for equal rows";
  return facts.isUnchanged && facts.hasRunningPeer ? resume(facts) : undefined;
}

function resume(facts: StartFacts): StartDecision {
  return needsCopy(facts) ? "keep copy" : "resume";
}

/** Returns true if catching up may change rows that the file had before Marmot adopted it. */
function needsCopy(facts: StartFacts): boolean {
  return !facts.hasCopy && !facts.isBlank && (!facts.isConnected || facts.isBehind);
}
