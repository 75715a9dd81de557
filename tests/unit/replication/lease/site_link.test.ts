/** Tests when an auxiliary database revokes its holder without waiting: rule 6 in docs/internals/site.md. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { SiteLink } from "../../../../src/replication/lease/site_link.ts";

const holder = (origin: string, ticket: number) => ({ origin, ticket, use: "request" as const });

/** Ticket 3 was revoked, and the next holder that this node sees is its own `ticket`. */
function mayRevokeIn(ticket: number, revoker: "this node" | "another node"): boolean {
  const lease = { session: { wake() {} } } as ConstructorParameters<typeof SiteLink>[0];
  const [main, auxiliary] = [new SiteLink(lease), new SiteLink(lease)];
  auxiliary.follow(main, "queue.db");
  main.observe(holder("dead", 3), false, new Map());
  if (revoker === "this node") main.recordSent({ kind: "revoke", ticket: 3 });
  const revoked = { nonce: "", epoch: 1, number: 1, lease: { ticket: 3, use: null, fence: { ticket: 3, epoch: 1 } } };
  main.observe(holder("local", ticket), true, new Map([["dead", revoked]]));
  return auxiliary.mayRevoke(holder("other", 9));
}

test("the turn after a revocation does not wait for an auxiliary's holder", () => {
  assert.equal(mayRevokeIn(4, "another node"), true);
});

test("the revoking node does not wait either if other waiters have given up their tickets", () => {
  assert.equal(mayRevokeIn(6, "this node"), true);
});

test("a node that has missed the turns since a revocation waits for an auxiliary's holder", () => {
  assert.equal(mayRevokeIn(6, "another node"), false);
});
