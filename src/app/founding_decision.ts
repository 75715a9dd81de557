/**
 * Decides from the replies of the listed nodes whether a node without a cluster joins one, creates one or waits.
 * docs/internals/broker.md explains why two nodes never both create one.
 */
import { randomUUID } from "node:crypto";
import type { Holdings, PeerAnswer } from "../broker/gateway/peer_secret.ts";
import type { PeerReply } from "../broker/gateway/peer_survey.ts";

export type MemberReply = Extract<PeerReply, { state: "member" }>;
type WaitingReply = Extract<PeerReply, { id: string }>;

export type FoundingDecision =
  | { readonly action: "join"; readonly members: readonly MemberReply[] }
  | { readonly action: "found" }
  | { readonly action: "wait"; readonly reason: string };

/** A node without a cluster. It must stop answering before it joins or founds one, and then needs a new instance. */
export class WaitingNode {
  readonly #id = randomUUID();
  #isFounding = false;

  constructor(private readonly getHoldings: () => Holdings) {}

  answer(): PeerAnswer {
    return { state: this.#isFounding ? "founding" : "none", id: this.#id, ...this.getHoldings() };
  }

  /** @param survey asks every listed node, which includes this one */
  async decide(survey: () => Promise<readonly PeerReply[]>): Promise<FoundingDecision> {
    const first = await survey();
    const decision = judgeReplies(first, this.#id);
    if (decision.action !== "found") return decision;
    // Replies arrive at different times. Only a node that gives the same one twice has had no cluster in between.
    this.#isFounding = true;
    if (this.#summarize(await survey()) === this.#summarize(first)) return decision;
    this.#isFounding = false;
    return wait("the listed nodes changed their answers while this node was about to create the cluster");
  }

  #summarize(replies: readonly PeerReply[]): string {
    const isWaiting = (reply: PeerReply): reply is WaitingReply =>
      reply.state === "none" || (reply.state === "founding" && reply.id === this.#id);
    return JSON.stringify(replies.map((reply) => [reply.name, isWaiting(reply) ? reply.id : null]));
  }
}

export function selectMembers(replies: readonly PeerReply[]): MemberReply[] {
  return replies.filter((reply) => reply.state === "member");
}

function judgeReplies(replies: readonly PeerReply[], ownId: string): FoundingDecision {
  const members = selectMembers(replies);
  if (members.length > 0) return chooseCluster(members);
  const unknown = replies.filter((reply) => reply.state === "unknown");
  if (unknown.length > 0) {
    const reasons = unknown.map(({ address, reason }) => `${address} (${reason})`).join(", ");
    return wait(`a new cluster needs every listed node to answer that it has none, and these have not: ${reasons}`);
  }
  const waiting = replies.filter((reply) => "id" in reply);
  const founding = waiting.find(({ state }) => state === "founding");
  return founding === undefined ? electFounder(waiting, ownId) : wait(`${founding.address} is creating the cluster`);
}

function chooseCluster(members: readonly MemberReply[]): FoundingDecision {
  const [first, ...rest] = members.filter(({ cluster }) => cluster !== undefined);
  const other = rest.find(({ cluster }) => cluster !== first!.cluster);
  if (other === undefined) return { action: "join", members };
  return wait(`${first!.address} and ${other.address} belong to different clusters. Stop the one that is out of date`);
}

function electFounder(waiting: readonly WaitingReply[], ownId: string): FoundingDecision {
  // A name for several nodes may be incomplete, so the others are certain to ask only a node with a name of its own.
  const named = waiting.filter(({ name, id }) => waiting.every((other) => other.name !== name || other.id === id));
  for (const { name, id } of named) {
    // An outdated DNS record hides a node, which may have a cluster.
    const alias = named.find((other) => other.id === id && other.name !== name);
    if (alias !== undefined) return wait(`${name} and ${alias.name} lead to the same node, so another may be missing`);
  }
  const founder = selectFounder(waiting, named);
  const stored = waiting.find(mayHaveBackup);
  if (stored !== undefined && hasData(founder) && founder.backup !== "declined") {
    const holders = Map.groupBy([...named, ...waiting].filter(hasData), ({ id }) => id);
    return wait(describeChoice([...holders.values()].map(([first]) => first!.address), stored));
  }
  if (!named.includes(founder)) {
    return wait(`${founder.address} cannot create the cluster, because --peers has no name that leads only to it`);
  }
  return founder.id === ownId ? { action: "found" } : wait(`${founder.address} is to create the cluster`);
}

/** A cluster that started without a node's data would reject or replace its database. */
function selectFounder(waiting: readonly WaitingReply[], named: readonly WaitingReply[]): WaitingReply {
  const preferences: ((reply: WaitingReply) => boolean)[] = [
    hasData,
    ({ backup }) => backup === "declined",
    ({ backup }) => backup === "found",
    ({ backup }) => backup === "unknown",
    ({ contents }) => contents === "rows",
    (reply) => named.includes(reply),
    ({ contents }) => contents === "schema",
    ({ contents }) => contents === "uploads",
  ];
  let candidates = waiting;
  for (const isPreferred of preferences) {
    if (candidates.some(isPreferred)) candidates = candidates.filter(isPreferred);
  }
  return candidates[0]!;
}

/** Uploads do not count, because a joining node adds them to the cluster's. */
function hasData({ contents }: Holdings): boolean {
  return contents === "rows" || contents === "unreplicated data";
}

function mayHaveBackup({ backup }: Holdings): boolean {
  return backup === "found" || backup === "unknown";
}

/** Only the operator knows whether a file is an image's initial database, or newer than the backup. */
function describeChoice(holders: readonly string[], { address, backup }: WaitingReply): string {
  const store = backup === "found" ? "the store has a backup" : `${address} cannot check its store for a backup`;
  return `there is a database with data on ${holders.join(", ")}, and ${store}. To restore the backup, move those ` +
    "databases and their -wal files elsewhere. To keep one node's data instead, start that node once with --start-over";
}

function wait(reason: string): FoundingDecision {
  return { action: "wait", reason };
}
