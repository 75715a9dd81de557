/** Tests the rules of a start for every combination of facts, without files or processes. */
import assert from "node:assert/strict";
import { test } from "node:test";
import type { StartDecision, StartFacts } from "../../../src/state/start_decision.ts";
import { collectAndDecide, decideOrAsk } from "../../../src/state/start_facts.ts";

type Known = Partial<StartFacts>;

/** The other facts are booleans. */
const VALUES: { [Name in keyof StartFacts]?: StartFacts[Name][] } = {
  file: ["missing", "empty", "present"],
  tables: ["none", "own", "foreign"],
  runsOtherBroker: [true, false, "unknown"],
  cleanedNodes: ["incomplete", "equal", "different"],
  original: ["running", "stopped", "here", "forgotten", "in another cluster"],
};

/** Covers every combination that includes `known`, because a fact that the rules do not read cannot matter. */
function* listOutcomes(known: Known): Generator<[StartDecision, Known]> {
  const result = decideOrAsk(known);
  if (typeof result === "string") return yield [result, known];
  for (const value of VALUES[result.needs] ?? [true, false]) yield* listOutcomes({ ...known, [result.needs]: value });
}

const JOINED: Known = { hasNewInvitation: false };
const PREPARED: Known = { ...JOINED, file: "present", isSeed: false, hasUnreadStore: false };
const MISSING: Known = { ...JOINED, file: "missing", isInvited: false, tables: "none", isCleaned: false };
const NEW_SERVER: Known = { ...MISSING, file: "present", hasUnreadStore: true, startOver: false };
const PLAIN: Known = { ...PREPARED, tables: "none", isConnected: true, isReplacement: false, hasCopy: true };
const NEW: Known = { ...PLAIN, isMember: false, canTransfer: true };
const LATE: Known = { ...NEW, canReplay: false, isInvited: true, isCleaned: false, heal: true };
const CLEANED: Known = { ...PLAIN, isMember: true, isCleaned: true, isAlone: false };
const CHANGED: Known = { ...CLEANED, isUnchanged: false, cleanedNodes: "incomplete" };
const BEHIND: Known = { ...CLEANED, isUnchanged: true, isBehind: true };
const REPLACED: Known = { ...PLAIN, isReplacement: true, isMember: true, isCleaned: false };
const DIFFERS: Known = { hasRunningPeer: true, equalsPeer: false };
const COPY: Known = { ...PREPARED, tables: "foreign", isInvited: true, hasCopy: true };
const SWAPPED: Known = { ...COPY, isInvited: false, hasFormerNode: true, isMember: true };
const RENAMED: Known = {
  ...COPY,
  isCleaned: false,
  isInvited: false,
  isSeed: true,
  hasBrokerDirectory: false,
  hasFormerNode: false,
  startOver: false,
};
const INVITED: Known = { hasNewInvitation: true, isInUse: false, hasBrokerDirectory: false, wasTakenOver: false };
const FIRST: Known = { ...INVITED, hasBrokerDirectory: true, file: "present", tables: "own" };

const SITUATIONS: [StartDecision, Known][] = [
  ["continue", { ...JOINED, file: "present", tables: "own" }],
  ["redeem invitation", { ...INVITED, runsOtherBroker: false }],
  ["ignore invitation", { ...INVITED, runsOtherBroker: "unknown", tables: "own" }],
  ["change cluster", { ...INVITED, runsOtherBroker: true, file: "missing" }],
  ["rejoin successor", { hasNewInvitation: true, isInUse: false, wasTakenOver: true }],
  ["reject: runs other broker", { ...INVITED, runsOtherBroker: true, file: "present" }],
  ["reject: runs own broker", { ...FIRST, invitesElsewhere: true }],
  ["reject: runs own broker", { ...FIRST, invitesElsewhere: "unknown", isClustered: false, wasInvited: false }],
  ["ignore invitation", { ...FIRST, invitesElsewhere: "unknown", isClustered: false, wasInvited: true }],
  ["ignore invitation", { ...FIRST, invitesElsewhere: false, isClustered: false }],
  ["ignore invitation", { ...FIRST, invitesElsewhere: "unknown", isClustered: true, wasForgotten: false }],
  ["rejoin without broker", { ...FIRST, invitesElsewhere: false, isClustered: true, wasForgotten: true }],
  ["reject: in use", { ...INVITED, isInUse: true, file: "present" }],
  ["download", { ...MISSING, isInvited: true }],
  ["download", { ...MISSING, isInvited: true, file: "empty" }],
  ["recover", { ...MISSING, create: false, canRecover: true }],
  ["reject: missing file", { ...MISSING, create: false, canRecover: false }],
  ["restore backup", { ...NEW_SERVER, file: "missing", create: true }],
  ["restore backup", { ...NEW_SERVER, isBlank: true }],
  ["warn about backup", { ...NEW_SERVER, isBlank: false }],
  ["replay", { ...NEW, canReplay: true }],
  ["replay own history", { ...NEW, canReplay: true, isMember: true, isCleaned: false, isBehind: true }],
  ["keep copy", { ...NEW, canReplay: true, hasCopy: false, isBlank: false, isBehind: true }],
  ["adopt", { ...NEW, canReplay: false, hasRunningPeer: true, equalsPeer: true }],
  ["reject: different rows", { ...NEW, canReplay: false, ...DIFFERS, isInvited: false }],
  ["reject: different rows", { ...LATE, ...DIFFERS, isBlank: false, hasInitialRows: false }],
  ["replace", { ...LATE, ...DIFFERS, isBlank: true }],
  ["replace", { ...LATE, ...DIFFERS, hasInitialRows: true }],
  ["wait for peer", { ...LATE, hasRunningPeer: false, isBlank: true }],
  ["reject: not initial rows", { ...NEW, canReplay: false, hasRunningPeer: false, isInvited: false }],
  ["retire broker", { ...CLEANED, isSeed: true, hasLoneBroker: true }],
  ["resume", { ...BEHIND, isBehind: false }],
  ["resume", { ...BEHIND, isConnected: false }],
  ["resume", { ...BEHIND, isChosen: false, hasWaited: true }],
  ["resume", { ...BEHIND, cleanedNodes: "incomplete", hasRunningPeer: true }],
  ["wait for cleaned nodes", { ...BEHIND, isChosen: false, hasWaited: false, hasRunningPeer: false }],
  ["start afresh", { ...BEHIND, isChosen: true, cleanedNodes: "equal" }],
  ["start afresh", { ...CHANGED, cleanedNodes: "equal" }],
  ["wait for equal rows", { ...CHANGED, cleanedNodes: "different" }],
  ["wait for broker", { ...CHANGED, isConnected: false }],
  ["wait for peer", { ...CHANGED, hasRunningPeer: false, isRecreated: false }],
  ["reject: leftover directory", {
    ...CHANGED,
    hasRunningPeer: false,
    hasBrokerDirectory: true,
    isRecreated: true,
    isBlank: true,
    hasWaited: true,
  }],
  ["replace", { ...CHANGED, ...DIFFERS, isBlank: true, heal: true }],
  ["reject: different rows", { ...CHANGED, ...DIFFERS, isBlank: false }],
  ["replace", { ...REPLACED, ...DIFFERS, isAlone: false, heal: true }],
  ["reject: only copy", { ...REPLACED, isAlone: true, canReplay: false, canTransfer: true }],
  ["become new node", { ...COPY, hasPendingWork: false, original: "running" }],
  ["become new node", { ...COPY, hasPendingWork: false, original: "stopped" }],
  ["replace copy", { ...COPY, hasPendingWork: true, original: "running", heal: true }],
  ["reject: copied or moved", { ...COPY, hasPendingWork: true, original: "stopped" }],
  ["continue", { ...COPY, hasPendingWork: true, original: "forgotten" }],
  ["continue", { ...COPY, original: "here" }],
  ["continue", { ...COPY, isInvited: false, hasFormerNode: false }],
  ["become new node", { ...SWAPPED, hasPendingWork: false, original: "stopped" }],
  ["reject: copied or moved", { ...SWAPPED, hasPendingWork: true, original: "stopped" }],
  ["reject: other cluster", { ...COPY, original: "in another cluster" }],
  ["reject: missing directory", { ...RENAMED, hadPeers: true }],
  ["continue", { ...RENAMED, hadPeers: false }],
  ["continue", { ...RENAMED, startOver: true }],
];

const OUTCOMES = [...listOutcomes({})];

function requireBefore(decisions: StartDecision[], holds: (known: Known) => boolean | undefined): void {
  for (const [decision, known] of OUTCOMES) {
    if (decisions.includes(decision) && !holds(known)) assert.fail(`${decision}: ${JSON.stringify(known)}`);
  }
}

test("each documented situation has its result, whatever the other facts are", () => {
  for (const [expected, known] of SITUATIONS) {
    const decisions = new Set(Array.from(listOutcomes(known), ([decision]) => decision));
    assert.deepEqual([...decisions], [expected], JSON.stringify(known));
  }
  assert.deepEqual(new Set(OUTCOMES.map(([decision]) => decision)), new Set(SITUATIONS.map(([decision]) => decision)));
});

test("no combination changes the rows of an adopted file without a copy", () => {
  requireBefore(
    ["resume", "replay", "replay own history", "become new node"],
    ({ hasCopy, isBlank, isBehind }) => hasCopy || isBlank || isBehind === false,
  );
  requireBefore(["download", "recover", "restore backup"], ({ file, isBlank }) => file !== "present" || isBlank);
  requireBefore(["replace", "replace copy"], ({ heal }) => heal);
});

test("no combination gives an invited copy the identity of a member elsewhere, or republishes its changes", () => {
  requireBefore(
    ["continue"],
    ({ tables, isInvited, original }) =>
      tables === "own" || isInvited === false || original === "here" || original === "forgotten",
  );
  requireBefore(["become new node"], ({ hasPendingWork }) => hasPendingWork === false);
});

test("no combination discards history without a cleanup, or replays it over a cleaned member", () => {
  requireBefore(["retire broker", "start afresh"], ({ isCleaned }) => isCleaned);
  requireBefore(
    ["replay", "replay own history"],
    ({ isCleaned, isMember }) => isCleaned === false || isMember === false,
  );
});

test("a fact that cannot be found out does not count as false", async () => {
  assert.equal(await collectAndDecide(RENAMED), undefined);
  await assert.rejects(collectAndDecide({ ...RENAMED, hadPeers: () => Promise.reject(new Error("locked")) }), /locked/);
});
