/** Tests when an auxiliary revokes its holder at once (rule 6 in docs/internals/site.md), and how long rows wait. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { SHARED_TIMES } from "../../../../src/replication/lease/liveness.ts";
import { type BatchGateOptions, type LeaseHost, SiteLink } from "../../../../src/replication/lease/site_link.ts";
import { Acceptance, type Delivery } from "../../../../src/wire/acceptance.ts";
import { type LeaseRecord, listOpenTickets } from "../../../../src/wire/lease_records.ts";

const REQUEST: LeaseRecord = { kind: "request", use: "exclusive" };
const RELEASE: LeaseRecord = { kind: "release" };

/** The node "local" receives the main lease's records. The node "dead" has drawn the first ticket. */
function createSite() {
  const lease = { session: { wake() {} } } as ConstructorParameters<typeof SiteLink>[0];
  const [main, auxiliary] = [new SiteLink(lease), new SiteLink(lease)];
  auxiliary.follow(main, "queue.db");
  const acceptance = new Acceptance(new Map());
  let auxiliaryHolder = { origin: "auxiliary", ticket: 0, use: "exclusive" as const };
  const site = {
    main,
    isBehind: false,
    now: 0,
    receive(origin: string, record: LeaseRecord) {
      const number = (acceptance.getLastAccepted(origin)?.number ?? 0) + 1;
      const message = { origin, nonce: origin, epoch: 1, number, base: 1, lease: record } as Delivery["message"];
      main.observeMessage(site.now, { message, verdict: acceptance.accept(message) } as Delivery);
      const [holder] = listOpenTickets(acceptance.origins);
      main.observe(site.now, holder, holder?.origin === "local", site.isBehind);
    },
    grantAuxiliary(ticket: number) {
      auxiliaryHolder = { ...auxiliaryHolder, ticket };
      auxiliary.observe(site.now, auxiliaryHolder, false, false);
    },
    mayRevoke: () => auxiliary.mayRevoke(auxiliaryHolder),
  };
  site.receive("dead", REQUEST);
  return site;
}

for (const revoker of ["local", "other"]) {
  test(`the turn after a revocation by the ${revoker} node does not wait for an auxiliary's holder`, () => {
    const { receive, grantAuxiliary, mayRevoke } = createSite();
    // An election makes the waiting nodes give up their tickets and draw new ones.
    for (const record of [REQUEST, RELEASE, REQUEST]) for (const node of ["local", "other"]) receive(node, record);
    assert.equal(mayRevoke(), false);
    receive(revoker, { kind: "revoke", ticket: 1 });
    grantAuxiliary(1);
    assert.equal(mayRevoke(), true);
  });
}

/** Another node has a turn between the revocation and this node's turn. */
function passTurn(site: ReturnType<typeof createSite>, during = () => {}, justBefore = () => {}): void {
  const { receive } = site;
  receive("other", REQUEST);
  site.now += SHARED_TIMES.silenceMs;
  justBefore();
  receive("other", { kind: "revoke", ticket: 1 });
  during();
  receive("local", REQUEST);
  receive("other", RELEASE);
}

test("a later turn does not wait either for an auxiliary's ticket that the revoked holder has left", () => {
  const site = createSite();
  site.grantAuxiliary(1);
  passTurn(site);
  assert.equal(site.mayRevoke(), true);
});

test("a later turn waits for the auxiliary's ticket of the turn in between", () => {
  const site = createSite();
  site.grantAuxiliary(1);
  passTurn(site, () => site.grantAuxiliary(2));
  assert.equal(site.mayRevoke(), false);
});

test("a later turn waits for a successor's ticket that has arrived before the revocation", () => {
  const site = createSite();
  site.grantAuxiliary(1);
  passTurn(site, undefined, () => {
    site.grantAuxiliary(2);
    site.receive("third", REQUEST);
    site.receive("third", RELEASE);
  });
  assert.equal(site.mayRevoke(), false);
});

test("a node that catches up does not attribute an auxiliary's current holder to an old revocation", () => {
  const site = createSite();
  site.isBehind = true;
  site.grantAuxiliary(2);
  passTurn(site);
  assert.equal(site.mayRevoke(), false);
});

test("a node whose resync has skipped the turns since a revocation waits for an auxiliary's holder", () => {
  const { main, receive, grantAuxiliary, mayRevoke } = createSite();
  receive("other", { kind: "revoke", ticket: 1 });
  main.forgetRevocation();
  grantAuxiliary(5);
  receive("local", REQUEST);
  assert.equal(mayRevoke(), false);
});

test("the rows that a crash has left stop waiting for the file sync before their holder could be revoked", () => {
  const lease = { session: { batches: { hasInheritedRows: () => true } } } as ConstructorParameters<typeof SiteLink>[0];
  const host = { site: { auxiliaries: [{ kind: "files" }] } } as unknown as LeaseHost;
  let now = 0;
  const options = { runtime: { clock: { now: () => now } }, capture: {} } as BatchGateOptions;
  const gate = new SiteLink(lease, host).createFilesGate(options)!;
  assert.equal(gate.isOpen(), false);
  now = 60_000;
  assert.equal(gate.isOpen(), true);
});
