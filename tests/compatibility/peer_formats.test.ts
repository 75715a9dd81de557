/** Reads the messages and the registry entry that version 0.14 writes for --peers. */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { mayHavePeerSecret, updateAccess } from "../../src/broker/gateway/access_registry.ts";
import { answerQuestion, derivePeerInvitation, verifyAnswer } from "../../src/broker/gateway/peer_secret.ts";
import { verifyVoucher } from "../../src/broker/gateway/voucher.ts";
import { createMemoryRegistry, MemoryKeyValueStore } from "../harness/doubles/memory_registry.ts";

const { secret, invitation, question, answers, voucher, access } = JSON.parse(
  readFileSync(new URL("formats/peers.json", import.meta.url), "utf8"),
);

test("exchanges the same questions and answers", () => {
  const expected = [
    { state: "none", id: "id", contents: "rows", backup: "found" },
    { state: "member", authority: "certificate", cluster: "cluster", isRevoked: false },
  ] as const;
  for (const [index, answer] of expected.entries()) {
    assert.deepEqual(verifyAnswer(answers[index], { nonce: "nonce" }, secret), answer);
    assert.deepEqual(answerQuestion(question, secret, () => answer), answers[index]);
  }
});

test("derives the same invitation, and verifies its voucher from any gateway", () => {
  assert.equal(derivePeerInvitation(secret), invitation);
  assert.deepEqual(verifyVoucher(voucher, { secret: invitation, authority: "other" })?.authorities, ["certificate"]);
});

test("reads that a gateway admits the nodes that have the secret", async () => {
  const registry = createMemoryRegistry(new MemoryKeyValueStore());
  assert.equal(mayHavePeerSecret(await updateAccess(registry, () => access)), true);
});
