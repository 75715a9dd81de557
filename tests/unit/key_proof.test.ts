/** Tests the proof of key ownership that a node presents to a gateway. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { nkeys } from "@nats-io/transport-node";
import { createKeyProof, verifyKeyProof } from "../../src/broker/gateway/key_proof.ts";

test("a key proof is valid only for its own key and gateway", () => {
  const [own, other] = [nkeys.createUser(), nkeys.createUser()];
  const proof = createKeyProof(new TextDecoder().decode(own.getSeed()), "door");
  assert.equal(verifyKeyProof(own.getPublicKey(), "door", proof), true);
  assert.equal(verifyKeyProof(own.getPublicKey(), "another door", proof), false);
  assert.equal(verifyKeyProof(other.getPublicKey(), "door", proof), false);
  for (const damaged of ["", "?", proof.slice(1)]) {
    assert.equal(verifyKeyProof(own.getPublicKey(), "door", damaged), false);
  }
  assert.equal(verifyKeyProof("no key", "door", proof), false);
});
