/** Tests when a node without a cluster joins one, creates one or waits. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { type FoundingDecision, WaitingNode } from "../../../src/app/founding_decision.ts";
import type { Holdings, PeerAnswer } from "../../../src/broker/gateway/peer_secret.ts";
import type { PeerReply } from "../../../src/broker/gateway/peer_survey.ts";

/** What is behind an address. An undefined one does not answer. */
type Target = Pick<WaitingNode, "answer"> | undefined;
type Names = Readonly<Record<string, Target | Target[]>>;

function createMember(cluster: string | undefined): Target {
  return { answer: (): PeerAnswer => ({ state: "member", authority: "", cluster, isRevoked: false }) };
}

function createNode(contents: Holdings["contents"] = "nothing", backup: Holdings["backup"] = "none"): WaitingNode {
  return new WaitingNode(() => ({ contents, backup }));
}

function createNodes(): [WaitingNode, WaitingNode, WaitingNode] {
  return [createNode(), createNode(), createNode()];
}

function survey(names: Names): Promise<PeerReply[]> {
  return Promise.resolve(
    Object.entries(names).flatMap(([name, targets]) =>
      [targets].flat().map((target, index): PeerReply => ({
        ...target?.answer() ?? { state: "unknown", reason: "refused" },
        name,
        address: index === 0 ? name : `${name}${index}`,
      }))
    ),
  );
}

/** @param second what the names lead to in the second round */
function decide(node: WaitingNode, first: Names, second = first): Promise<FoundingDecision> {
  const rounds = [first, second];
  return node.decide(() => survey(rounds.shift()!));
}

async function assertWaits(deciding: Promise<FoundingDecision>, reason: RegExp): Promise<void> {
  const decision = await deciding;
  assert.match(decision.action === "wait" ? decision.reason : decision.action, reason);
}

test("only the first listed node creates the cluster", async () => {
  const [a, b, c] = createNodes();
  await assertWaits(decide(b, { a, b, c }), /^a is to create/);
  await assertWaits(decide(createNode(), { a, b, c }), /^a is to create/);
  assert.deepEqual(await decide(a, { a, b, c }), { action: "found" });
  await assertWaits(decide(b, { a, b, c }), /^a is creating/);
});

test("a node with rows creates the cluster instead of an empty one", async () => {
  const [a, b, c] = [createNode(), createNode("rows"), createNode("rows")];
  for (const node of [a, c]) await assertWaits(decide(node, { a, b, c }), /^b is to create/);
  assert.deepEqual(await decide(b, { a, b, c }), { action: "found" });
});

test("the node with the most valuable contents creates the cluster", async () => {
  const order = ["nothing", "uploads", "schema", "unreplicated data", "rows"] as const;
  for (const [index, contents] of order.slice(1).entries()) {
    const [a, b] = [createNode(order[index]), createNode(contents)];
    assert.deepEqual(await decide(b, { a, b }), { action: "found" });
  }
});

test("no node chooses between a database with data and a backup, unless it starts over", async () => {
  const [a, b, c] = [createNode("nothing", "found"), createNode("rows"), createNode("unreplicated data")];
  for (const node of [a, b, c]) {
    await assertWaits(decide(node, { a, b, c, group: [a, b, c] }), /data on b, c, and the store has a backup/);
  }
  await assertWaits(decide(b, { a: createNode("nothing", "unknown"), b }), /a cannot check its store/);
  const chosen = createNode("rows", "declined");
  assert.deepEqual(await decide(chosen, { a, b, chosen }), { action: "found" });
});

test("a node that can restore the backup comes before one with only a schema", async () => {
  const [a, b] = [createNode("schema"), createNode("nothing", "found")];
  assert.deepEqual(await decide(b, { a, b }), { action: "found" });
});

test("a node waits for every listed node, and names those that have not answered", async () => {
  const [a, b] = createNodes();
  await assertWaits(decide(a, { a, b, c: undefined }), /these have not: c \(refused\)$/);
  await assertWaits(decide(a, { a, b, group: [a, b, undefined] }), /these have not: group2 \(refused\)$/);
});

test("one member is enough to join, even if only a group's name leads to it", async () => {
  const [a, b] = createNodes();
  assert.equal((await decide(a, { a, b: undefined, c: createMember("x") })).action, "join");
  assert.equal((await decide(a, { a, b, group: [a, b, createMember("x")] })).action, "join");
  assert.equal((await decide(a, { a, b: createMember(undefined), c: createMember("x") })).action, "join");
});

test("a node does not choose between two clusters", async () => {
  const [a] = createNodes();
  await assertWaits(decide(a, { a, b: createMember("x"), c: createMember("y") }), /^b and c belong to different/);
});

test("a node creates nothing if another has joined, restarted or vanished since its first answer", async () => {
  const [a, b, c] = createNodes();
  for (const changed of [createMember("x"), createNode(), undefined]) {
    await assertWaits(decide(a, { a, b, c }, { a, b: changed, c }), /changed their answers/);
    assert.equal(a.answer().state, "none");
  }
});

test("two nodes whose lists differ in order do not both create a cluster", async () => {
  const [a, b] = createNodes();
  const decisions = await Promise.all([decide(a, { a, b }), decide(b, { b, a })]);
  assert.deepEqual(decisions.map(({ action }) => action), ["found", "wait"]);
});

test("two names for one node do not count as two answers", async () => {
  const [a, b] = createNodes();
  await assertWaits(decide(a, { a, b, c: b }), /^b and c lead to the same node/);
});

test("only a node with a name of its own creates the cluster", async () => {
  const [a, b, c] = createNodes();
  await assertWaits(decide(a, { group: [a, b, c] }), /no name that leads only to it/);
  assert.deepEqual(await decide(b, { group: [a, b, c], b }), { action: "found" });
});
