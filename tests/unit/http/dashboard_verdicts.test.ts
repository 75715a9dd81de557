/** Tests the dashboard's three answers, and the state that they are decided from. */
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";
import { parseArguments } from "../../../src/cli/parse.ts";
import type { ListedNode } from "../../../src/cluster/node_directory.ts";
import type { StreamReplica } from "../../../src/core/change_stream_interface.ts";
import type { Problem } from "../../../src/core/problems.ts";
import type { ExaminedStatus } from "../../../src/doctor/examine.ts";
import { buildFindings, listFindingKinds } from "../../../src/doctor/findings.ts";
import { ServedSite } from "../../../src/http/served_site.ts";
import { loadDashboard } from "../../../src/http/dashboard.ts";
import type { Facts } from "../../../src/http/dashboard_concerns.ts";
import { readReport, renderDashboardState } from "../../../src/http/dashboard_state.ts";
import { decideVerdicts, describeNodes, findWeakestQuorum } from "../../../src/http/dashboard_verdicts.ts";
import type { State } from "../../../src/http/page/state.ts";
import { LAST_RESTORE_TEST_KEY, writeMetadata } from "../../../src/sqlite/catalog/internal_tables.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { FAULT_ADVICE } from "../../../src/core/fault_codes.ts";
import type { Fault } from "../../../src/state/faults.ts";
import { waitUntil } from "../../harness/processes/cluster.ts";
import { runProgram } from "../../harness/runner/process.ts";
import { memoryCluster } from "../../harness/in_process/memory_cluster.ts";

const DB = "/srv/my shop.db";
const TIME = "2026-01-01T00:00:00.000Z";
const BACKUP = { snapshot: { time: TIME, store: "/backup" }, hasStore: true, storeUp: true, tested: TIME };
const REPORT: ExaminedStatus = {
  ...{ db: DB, running: true, node: "1", connected: true, broker: "", shards: [], parked: [], stops: [], excluded: [] },
  pending: [{ table: "orders", entries: 2 }],
  doctor: buildFindings({}, DB),
};

/** Returns one node for each argument, with normal lag. */
function listNodes(...changes: Partial<ListedNode>[]) {
  return describeNodes(changes.map((change, index) => ({
    ...{ id: `${index + 1}`, name: `web${index + 1}:${DB}`, server: `s${index + 1}`, state: "runs", stops: [] },
    ...{ version: "", time: "", cursors: [], schema: "", pending: 2, behind: { messages: 6, seconds: 1 } },
    ...change,
  })));
}

function listReplicas(...states: StreamReplica["state"][]): StreamReplica[] {
  return states.map((state, index) => ({ server: `s${index + 1}`, state, isLeader: index === 0 }));
}

const quorumOf = (...states: StreamReplica["state"][]) => findWeakestQuorum([listReplicas(...states)]);
const problem = (fields: Partial<Problem>): Problem => ({
  ...{ subject: "node", name: null, reason: "why", since: "", times: 1, stands: true },
  ...fields,
});

function fault(code: Fault["code"], severity: Fault["severity"] = "error"): Fault {
  return { code, severity, cause: "why", remedy: "how" };
}

type Changes = Partial<Omit<Facts, "report">> & { readonly report?: Partial<ExaminedStatus> };

/** Decides for a healthy cluster of three with the given changes. */
function decide(changes: Changes) {
  const healthy = { pendingSeconds: 1, nodes: listNodes({}, {}, {}), backup: BACKUP };
  const quorum = quorumOf("current", "current", "current");
  return decideVerdicts({ ...healthy, quorum, ...changes, report: { ...REPORT, ...changes.report } });
}

function assertAnswers(changes: Changes, expected: string): void {
  const { data, machine, action } = decide(changes).verdicts;
  assert.equal([data, machine, action].map(({ answer }) => answer).join(" | "), expected, JSON.stringify(changes));
}

test("normal lag and pending changes are no concern", () => {
  assertAnswers({}, "Yes | Yes | Nothing");
  assert.deepEqual(decide({}).concerns, []);
  assertAnswers({ nodes: listNodes({}, {}, { behind: { messages: 6, seconds: 11 } }) }, "Yes | Yes | Watch web3");
  assertAnswers({ pendingSeconds: 11 }, "Not entirely | No | Keep this node running");
});

test("missing or stale information never gives a positive answer", () => {
  assert.deepEqual(
    Object.values(decideVerdicts(undefined).verdicts).map(({ level }) => level),
    Array(3).fill("unknown"),
  );
  for (const changes of [{ nodes: [] }, { quorum: null }, { report: { silentMs: 61_000 } }]) {
    assertAnswers(changes, "Unknown | Unknown | Wait a moment");
  }
  assertAnswers({ backup: null }, "Unknown | Yes | Wait a moment");
  assertAnswers({ backup: { ...BACKUP, storeUp: null } }, "Unknown | Yes | Wait a moment");
  assertAnswers({ report: { doctor: undefined, doctorFailure: "why" } }, "Unknown | Yes | Run the doctor");
  // A warning does not hide that something worse may be unknown, but a known fault comes first.
  assertAnswers({ quorum: null, backup: { ...BACKUP, snapshot: null } }, "Unknown | Unknown | Wait a moment");
  assertAnswers({ quorum: null, report: { faults: [fault("disk_full")] } }, "At risk | No | Check this node");
});

test("a machine can be lost only while more brokers are current than a quorum needs", () => {
  const nodes = listNodes({}, {}, { state: "silent" });
  assertAnswers({ nodes, quorum: quorumOf("current", "current", "away") }, "Not entirely | No | Bring back web3");
  assertAnswers({ nodes }, "Not entirely | No | Check web3");
  assertAnswers({ quorum: quorumOf("current", "current", "behind") }, "Yes | No | Let the brokers catch up");
  assertAnswers({ quorum: quorumOf("current", "away", "away") }, "At risk | No | Bring back 2 brokers");
  const five = { nodes: listNodes({}, {}, {}, {}, {}) };
  const quorum = quorumOf("current", "current", "current", "current", "away");
  assertAnswers({ ...five, quorum }, "Yes | Yes | Bring back web5");
  for (const report of [{ connected: false }, { problems: [problem({ subject: "broker" })] }]) {
    assertAnswers({ report }, "At risk | No | Bring the brokers back");
  }
});

test("a new outage is unknown, because the brokers also restart when they form a cluster", () => {
  const report = { connected: false, problems: [problem({ subject: "broker", since: new Date().toISOString() })] };
  assertAnswers({ report }, "Unknown | Unknown | Wait a moment");
  assertAnswers(
    { quorum: findWeakestQuorum([[{ server: "new", state: "current", isLeader: true }]]) },
    "Yes | Unknown | Wait a moment",
  );
});

test("a forgotten broker is replaced, but an external one is brought back", () => {
  const quorum = quorumOf("current", "current", "away");
  assertAnswers({ quorum, nodes: listNodes({}, {}) }, "Yes | No | Add a machine");
  const external = { server: undefined };
  assertAnswers({ quorum, nodes: listNodes(external, external) }, "Yes | No | Bring back 1 broker");
});

test("another database's older list of the nodes does not bring a forgotten node back", () => {
  const quorum = quorumOf("current", "current", "current");
  const main: Facts = { report: REPORT, pendingSeconds: 1, nodes: listNodes({}, {}, {}), quorum, backup: BACKUP };
  const listTitles = (mainNode: string) => {
    const nodes = listNodes({ mainNode: "1" }, { mainNode: "2" }, { mainNode, state: "silent", server: undefined });
    return decideVerdicts(main, [{ name: "uploads", facts: { ...main, nodes } }]).concerns.map(({ title }) => title);
  };
  assert.deepEqual(listTitles("3"), ["uploads: web3 is not responding"]);
  assert.deepEqual(listTitles("forgotten"), []);
});

test("the advice to set up a backup ends with the command that tests it", () => {
  const { answer, command } = decide({ report: { doctor: buildFindings({ no_backup: [{}] }, DB) } }).verdicts.action;
  assert.deepEqual([answer, command], ["Set up a backup", `marmot verify '${DB}' --restore`]);
});

test("a broker whose name the leader does not know is not taken for a forgotten one", () => {
  const unnamed = { server: "Server name unknown at this time (peerID: x)", state: "away", isLeader: false } as const;
  const quorum = findWeakestQuorum([[...listReplicas("current", "current"), unnamed]]);
  assertAnswers({ quorum, nodes: listNodes({}, {}, { state: "silent" }) }, "Not entirely | No | Bring back web3");
});

test("a command that this node cannot run names another node, with that node's path", () => {
  const suggest = (changes: Changes) => {
    const { command, commandNode } = decide(changes).verdicts.action;
    return [commandNode, command];
  };
  const other = { name: "web2:/data/b.db", server: "s1", backup: { failure: null } };
  const nodes = listNodes({ server: undefined }, other);
  assert.deepEqual(suggest({ nodes, quorum: quorumOf("current") }), ["web2", "marmot invite /data/b.db"]);
  const untested = { ...BACKUP, hasStore: false, storeUp: null, tested: null };
  assert.deepEqual(
    suggest({ nodes: listNodes({}, { ...other, server: "s2" }, {}), backup: untested }),
    ["web2", "marmot verify /data/b.db --restore"],
  );
  const faults = [{ ...fault("degraded"), remedy: "Run: marmot cleanup /data/b.db" }];
  assert.deepEqual(suggest({ nodes: listNodes({}, { faults }, {}) }), ["web2", "marmot cleanup /data/b.db"]);
  assert.equal(suggest({ nodes: listNodes({}, {}, {}, { faults, role: "device" }) })[1], undefined);
});

test("a rewind blocks this node, and is not blamed on the brokers", () => {
  const lease = { rewinding: true } as NonNullable<ExaminedStatus["lease"]>;
  const { concerns } = decide({ report: { connected: false, lease, faults: [fault("replication_blocked")] } });
  assert.deepEqual(concerns.map(({ id }) => id), ["replication_blocked"]);
});

test("one broker, or several on one machine, do not tolerate its loss", () => {
  const quorum = quorumOf("current");
  assertAnswers({ quorum, nodes: listNodes({}) }, "Not entirely | No | Add a machine");
  assertAnswers({ quorum }, "Yes | No | Grow to three brokers");
  assertAnswers({ quorum, nodes: listNodes({ server: undefined }) }, "Not entirely | No | Replicate the streams");
  assertAnswers({ nodes: listNodes({}, {}, { name: "web1:/b.db" }) }, "Yes | No | Use separate machines");
  assertAnswers({ nodes: listNodes({ server: undefined }) }, "Not entirely | No | Add a machine");
});

test("data is not safe while all nodes share one machine, even with a tested backup", () => {
  const nodes = listNodes({}, { name: "web1:/b.db" }, { name: "web1:/c.db" });
  assertAnswers({ nodes }, "Not entirely | No | Use separate machines");
  assert.match(decide({ nodes }).verdicts.data.reason, /the machine web1/);
  assertAnswers({ nodes, backup: { ...BACKUP, storeUp: false } }, "At risk | No | Check the backup");
  assertAnswers({ nodes: listNodes({}, {}), quorum: quorumOf("current") }, "Yes | No | Add a machine");
});

test("the weakest stream decides, and a stream without a leader has no quorum", () => {
  const healthy = listReplicas("current", "current", "current");
  assert.equal(findWeakestQuorum([healthy, listReplicas("current", "away", "current")])?.current, 2);
  for (const streams of [[], [healthy, []], [healthy, healthy.slice(1)]]) {
    assert.equal(findWeakestQuorum(streams), null);
  }
});

test("data is not safe without a working backup, wherever the store is configured", () => {
  const doctor = buildFindings({ no_backup: [{}] }, DB);
  assertAnswers({ report: { doctor } }, "Not entirely | Yes | Set up a backup");
  assertAnswers({ backup: { ...BACKUP, snapshot: null } }, "Not entirely | Yes | Check the backup");
  assertAnswers({ backup: { ...BACKUP, storeUp: false } }, "At risk | Yes | Check the backup");
  const backup = { ...BACKUP, hasStore: false, storeUp: null };
  const withStore = (...faults: Fault[]) => ({
    backup,
    nodes: listNodes({}, { backup: { failure: null }, faults }, {}),
  });
  assertAnswers(withStore(), "Yes | Yes | Nothing");
  assertAnswers(withStore(fault("backup_failing")), "At risk | Yes | Repair the backup");
  assertAnswers({ backup }, "Not entirely | Yes | Check the backup");
});

test("an untested backup is the last thing to do", () => {
  const backup = { ...BACKUP, tested: null };
  assertAnswers({ backup }, "Yes | Yes | Test the backup");
  assert.equal(decide({ backup }).verdicts.action.command, `marmot verify '${DB}' --restore`);
  assertAnswers({ backup, quorum: quorumOf("current") }, "Yes | No | Grow to three brokers");
  assert.deepEqual(decide({ backup: { ...backup, snapshot: null } }).concerns.map(({ id }) => id), ["backup"]);
});

test("a restore test counts on every node", async () => {
  await using cluster = await memoryCluster();
  const [tester, node] = [await cluster.add("").start(), await cluster.add("").start()];
  using db = openDatabase(tester.dbPath, { busyTimeoutMs: 30_000 });
  writeMetadata(db, LAST_RESTORE_TEST_KEY, TIME);
  await waitUntil("the other node's dashboard shows the test", async () => {
    const site = new ServedSite({ node, store: undefined, broker: () => undefined });
    const state: State = JSON.parse(await renderDashboardState(site, new URLSearchParams()));
    site.close();
    return state.backup?.tested === TIME;
  });
});

test("a migration shows its progress, and comes before the lag that it causes", () => {
  const migration = { node: "2", phase: "transferring", bytes: 1e6, totalBytes: 4e6 } as const;
  const nodes = listNodes({}, {}, { behind: { messages: 6, seconds: 11 } });
  assertAnswers({ nodes, report: { migration } }, "Yes | Yes | Wait for the migration");
  assert.deepEqual(decide({ report: { migration } }).concerns[0]!.items, ["from node 2: transferring, 1 MB of 4 MB"]);
  assertAnswers({ report: { migration: { ...migration, phase: "blocked" } } }, "Yes | Yes | Unblock the migration");
});

test("conflicts, blocked nodes and unsent writes put data in doubt", () => {
  const conflicts = { all: 1, sameId: 0, unresolved: 1 };
  assertAnswers({ report: { conflicts } }, "Not entirely | Yes | Review the conflicts");
  const renumbered = [{ table: "t", entries: 1, rows: 5, block: null }];
  assert.deepEqual(decide({ report: { conflicts: { ...conflicts, renumbered } } }).concerns, [], "no write was lost");
  assertAnswers({ report: { faults: [fault("replication_blocked")] } }, "At risk | No | Check this node");
  assertAnswers({ report: { faults: [fault("incomplete_tables")] } }, "At risk | No | Check this node");
  assertAnswers({ report: { faults: [fault("degraded", "warning")] } }, "Not entirely | Yes | Check this node");
  assertAnswers(
    { nodes: listNodes({}, {}, {}, { faults: [fault("changes_set_aside")] }) },
    "At risk | Yes | Check web4",
  );
  assertAnswers({ nodes: listNodes({}, {}, {}, { state: "stopped" }) }, "Not entirely | Yes | Start web4");
  assertAnswers({ nodes: listNodes({}, {}, {}, { state: "stopped", pending: 0 }) }, "Not entirely | Yes | Start web4");
});

test("a failing site comes first, on whichever node", () => {
  const report = { faults: [fault("site_failing")], doctor: buildFindings({ site_failing: [{}] }, DB) };
  assertAnswers({ report }, "Yes | No | Bring the site back");
  assert.equal(decide({ report }).concerns.length, 1);
  assertAnswers({ report: { ...report, connected: false } }, "At risk | No | Bring the site back");
  assertAnswers({ nodes: listNodes({}, { faults: report.faults }, {}) }, "Yes | No | Bring the site back");
});

test("each code is one concern, even if this version does not know it or the doctor has failed", () => {
  for (const code of [...Object.keys(FAULT_ADVICE), "newer", "constructor"]) {
    const faults = [fault(code as Fault["code"])];
    const { concerns } = decide({
      report: { faults, doctor: undefined },
      nodes: listNodes({ faults }, { faults }, {}),
    });
    assert.deepEqual(concerns.map(({ id }) => id), [code, "doctor"]);
    assert.deepEqual([concerns[0]!.items, concerns[0]!.advice], [["this node: why", "web2: why"], "how"]);
  }
});

test("an offline device is a concern only if it is overdue or had a fault, and cannot become a broker", () => {
  const device = { device: true, server: undefined, state: "silent", mayBeOffline: true } as const;
  const withDevice = (fields: Partial<ListedNode>) => ({ nodes: listNodes({}, {}, {}, { ...device, ...fields }) });
  assertAnswers(withDevice({ behind: { messages: 9, seconds: 9_000 } }), "Yes | Yes | Nothing");
  assertAnswers(withDevice({ mayBeOffline: false }), "Not entirely | Yes | Check web4");
  assertAnswers(withDevice({ faults: [fault("disk_full")] }), "At risk | Yes | Check web4");
  assertAnswers({ nodes: listNodes({}, device, device), quorum: quorumOf("current") }, "Yes | No | Add a machine");
});

test("every other error of the doctor puts data at risk, and a remedy's command can be copied whole", () => {
  for (
    const kind of [
      ...listFindingKinds("error").filter((kind) => kind !== "site_failing"),
      ...listFindingKinds("warning"),
    ]
  ) {
    const doctor = buildFindings({ [kind]: [{ table: "t" }] }, DB);
    const { verdicts, concerns: [concern] } = decide({ report: { doctor } });
    assert.equal(verdicts.data.level === "bad", doctor.errors > 0, kind);
    const { remedy } = doctor.findings[0]!;
    assert.equal(
      verdicts.action.command,
      remedy.includes(DB) ? remedy.slice(remedy.lastIndexOf("marmot ")) : undefined,
    );
    assert.ok(!concern!.advice.includes(DB), kind);
  }
});

test("the parser accepts the command of every fault, finding and concern, and finds the database in it", async () => {
  const kinds = [...listFindingKinds("error"), ...listFindingKinds("warning")];
  const situations: Changes[] = [
    { report: { doctor: buildFindings(Object.fromEntries(kinds.map((kind) => [kind, [{ table: "t" }]])), DB) } },
    { report: { connected: false, doctor: undefined, conflicts: { all: 1, sameId: 0, unresolved: 1 } }, backup: null },
    {
      report: { silentMs: 61_000, migration: { node: "2", phase: "blocked", bytes: 0, totalBytes: 0 } },
      pendingSeconds: 11,
      nodes: [],
      quorum: null,
    },
    { nodes: listNodes({}, { state: "silent" }, { state: "stopped" }), quorum: quorumOf("current", "current", "away") },
    {
      nodes: listNodes({}, { faults: [{ ...fault("degraded"), id: "fault-0123456789ab" }] }),
      quorum: quorumOf("current"),
    },
    { quorum: quorumOf("current"), backup: { ...BACKUP, storeUp: false, tested: null } },
  ];
  const concerns = situations.flatMap((changes) => decide(changes).concerns);
  const inText = concerns.flatMap(({ advice }) => advice.match(/(?<=`)marmot [^`]+/g) ?? []);
  // These name a way to start the application, whose command only the user knows.
  const complete = inText.filter((command) => !/^marmot (serve|run|lock)\b/.test(command));
  const commands = new Set([...concerns.flatMap(({ command }) => command ?? []), ...complete]);
  assert.ok(commands.size > 15);
  for (const command of commands) {
    const { stdout } = await runProgram(["sh", "-c", `marmot() { printf '%s\\n' "$@"; }; ${command}`]);
    assert.equal(parseArguments(stdout.trimEnd().split("\n")).flags.dbPath, DB, command);
  }
});

test("nodes get the shortest name that tells them apart", () => {
  const names = ["a:/x/my.db", "b:/x/my.db", "b:/x/other.db", "c:/x/my.db", "c:/y/my.db"];
  const labels = listNodes(...names.map((name) => ({ name }))).map(({ label }) => label);
  assert.deepEqual(labels, ["a", "b:my.db", "b:other.db", "c:x", "c:y"]);
});

test("a list of nodes from an old poll does not count", async () => {
  await using cluster = await memoryCluster();
  const node = await cluster.add("").start();
  await waitUntil("the status file shows the connection", async () => (await readReport(node)).connected);
  for (const [ageMs, isCurrent] of [[0, true], [60_000, false]] as const) {
    const nodes = listNodes({ id: node.id, time: new Date(Date.now() - ageMs).toISOString() });
    Object.assign(node, { nodes: () => Promise.resolve(nodes) });
    const site = new ServedSite({ node, store: undefined, broker: () => undefined });
    const state: State = JSON.parse(await renderDashboardState(site, new URLSearchParams()));
    site.close();
    assert.deepEqual([state.nodesCurrent, state.concerns.some(({ id }) => id === "nodes")], [isCurrent, !isCurrent]);
  }
});

test("the page is one document, whose policy allows only its own script", () => {
  const { html, policy } = loadDashboard();
  const script = /<script type="module">(.+)<\/script>/s.exec(html)![1]!;
  assert.ok(policy.includes(`script-src 'sha256-${createHash("sha256").update(script).digest("base64")}';`));
  assert.doesNotMatch(html, /\b(src|href)="/);
});

test("a node is faulty while it runs and reports an error", () => {
  const [error, warning] = [[fault("disk_full")], [fault("degraded", "warning")]];
  const nodes = listNodes({ faults: error }, { faults: warning }, { faults: error, state: "stopped" }, {});
  assert.deepEqual(nodes.map(({ faulty }) => faulty), [true, false, false, false]);
});
