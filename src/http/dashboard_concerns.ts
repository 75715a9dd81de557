/** Lists what endangers a cluster's data or availability, including what is not known, with the remedy for each. */
import { formatClearCommand, type ListedFault, REFUSAL_ADVICE } from "../cluster/fault_records.ts";
import type { ListedNode } from "../cluster/node_directory.ts";
import { splitNodeName } from "../core/node_names.ts";
import { formatCommand, formatCount, SHORT_ID_LENGTH } from "../core/format.ts";
import { isBrokerOutage, msSince } from "../core/problems.ts";
import type { ExaminedStatus } from "../doctor/examine.ts";
import { endangersData, type Finding, type FindingKind, splitRemedy } from "../doctor/findings.ts";
import { type Advice, FAULT_ADVICE } from "../core/fault_codes.ts";
import { sum } from "../core/numbers.ts";
import { completeMessage } from "../state/remedies.ts";
import { formatFault } from "../state/faults.ts";
import { describeSilence } from "../state/health_check.ts";
import { describeMigration, findPause } from "../state/status.ts";
import type { Backup, Concern, Quorum, ShownNode } from "./page/state.ts";

/** Changes that take longer to reach the broker or another node are reported. */
export const MAX_NORMAL_LAG_SECONDS = 10;
const MAX_ITEMS = 12;
const MAX_STATEMENTS = 3;
const KNOWN_FAULTS = new Map<string, Advice>(Object.entries({ ...FAULT_ADVICE, ...REFUSAL_ADVICE }));
const FINDING_ACTIONS: { readonly [Kind in FindingKind | ListedFault["code"]]?: string } = {
  site_failing: "Bring the site back",
  lost_records: "Review the lost records",
  renumbered_rows: "Review the renumbered rows",
  differing_rows: "Repair the differing rows",
  colliding_ids: "Prevent ID collisions",
  backup_failing: "Repair the backup",
  backup_stale: "Repair the backup",
  no_backup: "Set up a backup",
  single_broker: "Let the brokers form a cluster",
};
const THIS_NODE = "this node";
const BOTH = ["data", "machine"] as const;

/** What one node knows about itself and its cluster. */
export interface Facts {
  readonly report: ExaminedStatus;
  /** An upper bound on the age of this node's oldest pending change. */
  readonly pendingSeconds: number;
  /** Empty if the nodes have not been polled recently. */
  readonly nodes: readonly (ListedNode & ShownNode)[];
  readonly quorum: Quorum | null;
  readonly backup: Backup | null;
}

/** Within a level, faults come first, and other causes come before their consequences. */
export function listConcerns(facts: Facts): Concern[] {
  const outage = checkConnection(facts);
  return [
    ...checkFaults(facts, outage.length > 0),
    ...outage,
    ...checkMigration(facts),
    ...checkThisNode(facts, outage.length > 0),
    // Without a broker, nothing current is known about the other machines.
    ...outage.length > 0 ? [] : [...checkNodes(facts), ...checkQuorum(facts)],
    ...checkFindings(facts),
    ...checkBackup(facts),
    ...checkConflicts(facts),
    ...outage.length > 0 ? [] : checkTopology(facts),
    ...checkRestoreTest(facts),
  ].map((concern) => ({ ...concern, items: limitItems(concern.items ?? []) }));
}

function limitItems(items: readonly string[]): readonly string[] {
  return items.length <= MAX_ITEMS ? items : [...items.slice(0, MAX_ITEMS), `and ${items.length - MAX_ITEMS} more`];
}

function countPending({ pending }: ExaminedStatus): number {
  return sum(pending.map(({ entries }) => entries));
}

function unknown(id: string, affects: Concern["affects"], title: string, command: string): Concern {
  const advice =
    "This is normal for a few seconds after the page opens, or after a machine joins or fails. If it lasts, run:";
  return { id, level: "unknown", affects, title, action: "Wait a moment", advice, command };
}

/** Returns a command that must run on a particular node, with that node's path. */
function commandOn(
  { id, name, label }: ShownNode,
  { node, db }: ExaminedStatus,
  build: (dbPath: string) => string,
): Pick<Concern, "command" | "commandNode"> {
  return id === node ? { command: build(db) } : { command: build(splitNodeName(name).path), commandNode: label };
}

/** Returns one concern for each code, however many nodes report it. */
function checkFaults({ report, nodes, quorum }: Facts, isOffline: boolean): Concern[] {
  const others = isOffline ? [] : nodes.flatMap(({ id, label, state, device, role, faults = [] }) => {
    // A device's last report counts while it is away. For another node, its absence is the concern.
    const hasCurrentReport = id !== report.node && (state === "runs" || device);
    return faults.filter((fault) => hasCurrentReport || fault.id !== undefined)
      .map((fault) => ({ ...fault, label: id === report.node ? THIS_NODE : label, device, role }));
  });
  const own = report.faults?.map((fault) => ({ ...fault, label: THIS_NODE })) ?? [];
  const all: (ListedFault & Pick<ListedNode, "device" | "role"> & { label: string })[] = [...own, ...others];
  const groups = Map.groupBy(all, ({ code }) => code);
  // `checkConnection` and `checkQuorum` report this in more detail.
  if (isOffline || (quorum !== null && quorum.current < quorum.brokers.length)) groups.delete("broker_offline");
  return [...groups].map(([code, faults]) => {
    const { id, label, role, severity, remedy } = faults[0]!;
    const count = new Set(faults.map(({ label }) => label)).size;
    const subject = count === 1 ? label : formatCount(count, "node");
    // A newer node can report a code that this version does not know.
    const known = KNOWN_FAULTS.get(code);
    const isDisabling = known?.disablesNode && faults.some(({ device }) => !device);
    // A node with a role is not trusted, so its text does not become a command to copy.
    const suggested = role === undefined ? splitRemedy(remedy) : { advice: remedy };
    return {
      id: code,
      level: severity === "error" ? "bad" : "warning",
      affects: BOTH.filter((topic) => topic === "data" ? !known?.sparesData : isDisabling),
      title: `On ${subject}: ${known?.title(faults.length) ?? code}`,
      action: FINDING_ACTIONS[code] ?? `Check ${subject}`,
      items: faults.map((fault) => `${fault.label}: ${fault.name ? formatFault(fault) : fault.cause}`),
      ...id === undefined ? { ...suggested, commandNode: label === THIS_NODE ? undefined : label } : {
        advice: `${remedy} If the fault remains afterwards, clear it:`,
        command: formatClearCommand({ id }, report.db),
      },
    };
  });
}

function checkConnection({ report }: Facts): Concern[] {
  const reasons = report.problems?.filter(isBrokerOutage) ?? [];
  if ((report.connected || findPause(report)) && reasons.length === 0) return [];
  // The connection also ends briefly when a broker restarts, or when the third node makes the brokers form a cluster.
  if (reasons.length > 0 && reasons.every(({ since }) => msSince(since) < MAX_NORMAL_LAG_SECONDS * 1_000)) {
    return [unknown("broker", BOTH, "This node is reconnecting to the brokers", formatCommand("status", report.db))];
  }
  const pending = countPending(report);
  return [{
    id: "broker",
    level: report.mayBeOffline ? "warning" : "bad",
    affects: BOTH,
    title: "The brokers are unreachable or have no quorum",
    action: "Bring the brokers back",
    items: [
      ...reasons.map(({ reason }) => completeMessage(reason, { dbPath: report.db })),
      ...pending > 0 ? [`${formatCount(pending, "change")} pending`] : [],
    ],
    advice: "New writes stay on this machine, and those that need the write lease fail. If the brokers are forming " +
      "a cluster or electing a leader, wait. Otherwise, start them or repair the network. If a majority is lost for " +
      "good, see docs/operate/recover.md.",
    command: formatCommand("status", report.db),
  }];
}

function checkMigration({ report: { db, migration } }: Facts): Concern[] {
  if (migration === undefined) return [];
  const isBlocked = migration.phase === "blocked";
  return [{
    id: "migration",
    level: "warning",
    affects: [],
    title: `A migration is ${isBlocked ? "blocked" : "running"}`,
    action: `${isBlocked ? "Unblock" : "Wait for"} the migration`,
    items: [describeMigration(migration)],
    advice: "Writes can wait until it ends, so stop no node. For details, run:",
    command: formatCommand("status", db),
  }];
}

function checkThisNode({ report, pendingSeconds }: Facts, isOffline: boolean): Concern[] {
  const concerns: Concern[] = [];
  const command = formatCommand("status", report.db);
  const silence = describeSilence(report.silentMs ?? 0);
  if (silence !== undefined) concerns.push(unknown("status", BOTH, "This node's status is out of date", command));
  if (!isOffline && pendingSeconds > MAX_NORMAL_LAG_SECONDS && countPending(report) > 0) {
    concerns.push({
      id: "pending",
      level: "warning",
      affects: BOTH,
      title: `This node has not yet sent ${formatCount(countPending(report), "change")}`,
      action: "Keep this node running",
      advice:
        "They exist only on this machine. This is normal after a large write or an outage. To see the progress, run:",
      command,
    });
  }
  return concerns;
}

function checkNodes({ report, nodes, quorum }: Facts): Concern[] {
  const command = formatCommand("nodes", report.db);
  if (nodes.length === 0) return [unknown("nodes", BOTH, "The state of the other nodes is not known", command)];
  const concern = (health: ShownNode["health"], verb: string, action: string): Concern[] => {
    const found = nodes.filter((node) => node.health === health && node.id !== report.node);
    if (found.length === 0) return [];
    const subject = found.length === 1 ? found[0]!.label : formatCount(found.length, "node");
    // The application of a stopped node can keep writing, so its last report proves nothing.
    const holdsData = health !== "lagging";
    // The node's poll and the stream's heartbeats can notice a failure at different times.
    const countsForQuorum = holdsData && quorum !== null &&
      quorum.brokers.some(({ server, state }) => state === "current" && found.some((node) => node.server === server));
    return [{
      id: health,
      level: "warning",
      affects: [...holdsData ? ["data" as const] : [], ...countsForQuorum ? ["machine" as const] : []],
      title: `${subject} ${found.length === 1 ? "is" : "are"} ${verb}`,
      action: `${action} ${subject}`,
      items: found.length > 1 ? found.map(({ label }) => label) : [],
      advice: holdsData ? describeAbsence(found[0]!, report.db) : "Reads there return old data.",
      command,
    }];
  };
  return [
    ...concern("silent", "not responding", "Check"),
    ...concern("stopped", "stopped", "Start"),
    ...concern("lagging", `over ${MAX_NORMAL_LAG_SECONDS} seconds behind`, "Watch"),
  ];
}

function describeAbsence({ id, mainNode = id, label }: ShownNode, dbPath: string): string {
  const forget = `${formatCommand("forget", dbPath)} ${mainNode.slice(0, SHORT_ID_LENGTH)}`;
  return `Writes that a node has not sent exist only there, so start Marmot on it. If ${label} is gone for good, ` +
    `remove it with \`${forget}\`. To list the nodes:`;
}

function checkQuorum({ report, nodes, quorum }: Facts): Concern[] {
  const command = formatCommand("nodes", report.db);
  if (quorum === null) return [unknown("quorum", BOTH, "The brokers have not confirmed a quorum", command)];
  const { brokers, current, needed } = quorum;
  const missing = brokers.filter(({ state }) => state !== "current");
  if (missing.length === 0) return [];
  const away = missing.filter(({ state }) => state === "away");
  const absent = nodes.filter(({ server, health }) => {
    const broker = brokers.find((one) => one.server === server);
    // A leader that has restarted does not know the names of the brokers that have been away since.
    return broker ? broker.state === "away" : server !== undefined && (health === "silent" || health === "stopped");
  });
  const findLabel = (server: string) => nodes.find((node) => node.server === server)?.label;
  const consequence = current < needed ? "too few for a quorum" : "so one more failure stops replication";
  const concern: Concern = {
    id: "brokers",
    level: current <= needed ? "bad" : "warning",
    affects: current < needed ? BOTH : current === needed ? ["machine"] : [],
    title: `Only ${current} of ${brokers.length} brokers ${current === 1 ? "is" : "are"} complete` +
      (current <= needed ? `, ${consequence}` : ""),
    action: away.length === 0
      ? "Let the brokers catch up"
      : `Bring back ${
        away.length === 1 && absent.length === 1 ? absent[0]!.label : formatCount(away.length, "broker")
      }`,
    items: missing.map(({ server, state }) =>
      `${findLabel(server) ?? server}: ${state === "away" ? "unreachable" : "catching up"}`
    ),
    advice: away.length === 0
      ? "Stop no broker until all are complete."
      : "Start each unreachable broker, or repair the network. Stop no other until all are complete.",
    command,
  };
  // Among embedded brokers, one that belongs to no node has been forgotten, and cannot return.
  const host = nodes.find(({ server }) => brokers.some((one) => one.server === server && one.state === "current"));
  if (host === undefined || away.length === 0 || absent.length > 0) return [concern];
  return [{
    ...concern,
    action: "Add a machine",
    items: [],
    advice: "The next node that joins replaces the broker of a forgotten one. Stop no broker until then. To invite it:",
    ...commandOn(nodes.find(({ id, server }) => id === report.node && server) ?? host, report, formatInvite),
  }];
}

function formatInvite(dbPath: string): string {
  return formatCommand("invite", dbPath);
}

/** Finds the machines that the cluster depends on by design. Machines are told apart by their host names. */
function checkTopology({ report, nodes, quorum }: Facts): Concern[] {
  if (quorum === null || nodes.length === 0) return [];
  const { brokers, current, needed } = quorum;
  const concern = (title: string, action: string, advice: string, command?: Partial<Concern>): Concern[] => [
    { id: "topology", level: "warning", affects: ["machine"], title, action, advice, ...command },
  ];
  const hostOf = ({ name }: ShownNode) => splitNodeName(name).host;
  const servers = brokers.filter(({ state }) => state === "current").map(({ server }) => server);
  const embedded = nodes.filter(({ server }) => server !== undefined && servers.includes(server));
  // The nodes and the brokers are listed at different times, and the brokers get new names when they form a cluster.
  if (embedded.length === 0 && nodes.some(({ server }) => server !== undefined)) {
    return [unknown("topology", ["machine"], "The brokers are changing", formatCommand("nodes", report.db))];
  }
  if (brokers.length === needed) {
    if (embedded.length === 0) {
      const advice = "Use a NATS cluster, and start a node with --replicas 3 --update-streams.";
      return concern("Replication depends on one NATS server", "Replicate the streams", advice);
    }
    const title = `Replication depends on the broker on ${embedded[0]!.label}`;
    if (nodes.filter(({ device }) => !device).length < 3) {
      const advice = "Surviving its loss takes three machines without --broker never. To invite another:";
      return concern(title, "Add a machine", advice, commandOn(embedded[0]!, report, formatInvite));
    }
    const advice = "Three brokers form on nodes that joined by invitation and can reach each other. Otherwise, run:";
    const grow = commandOn(embedded[0]!, report, (dbPath) => formatCommand("cluster grow", dbPath));
    return concern(title, "Grow to three brokers", advice, grow);
  }
  const [crowded] = [...Map.groupBy(embedded, hostOf)].sort(([, a], [, b]) => b.length - a.length);
  if (crowded !== undefined && crowded[1].length > 1 && current - crowded[1].length < needed) {
    const advice = "One node can fail, but not the whole machine. Run each broker on a machine of its own.";
    return concern(`${crowded[1].length} brokers share the machine ${crowded[0]}`, "Use separate machines", advice);
  }
  const hosts = new Set(nodes.filter(({ health }) => health === "ok" || health === "lagging").map(hostOf));
  if (hosts.size > 1) return [];
  return concern("Only one machine serves the database", "Add a machine", "Start a node on another machine.");
}

function checkFindings({ report }: Facts): Concern[] {
  const findings = report.doctor?.findings.filter(({ kind }) => !report.faults?.some(({ code }) => code === kind));
  if (findings !== undefined) return findings.map(describeFinding);
  return [{
    ...unknown("doctor", ["data"], "The checks of marmot doctor failed", formatCommand("doctor", report.db)),
    action: "Run the doctor",
    items: report.doctorFailure === undefined ? [] : [report.doctorFailure],
    advice: "For details, run:",
  }];
}

function describeFinding({ kind, severity, title, items, consequence, remedy }: Finding): Concern {
  const { advice, command } = splitRemedy(remedy);
  return {
    id: kind,
    level: severity === "error" ? "bad" : "warning",
    affects: endangersData(kind) ? ["data"] : [],
    title,
    action: FINDING_ACTIONS[kind] ?? `Review the doctor's ${severity}`,
    items: items.map(({ table, detail }) => [table, detail].filter((part) => part !== undefined).join(": ")),
    sql: items.flatMap(({ sql, command }) => sql ?? command ?? []).slice(0, MAX_STATEMENTS),
    advice: `${consequence} ${advice}`,
    command,
  };
}

/** Covers what the doctor cannot see from this node's files, or reports only after several snapshot intervals. */
function checkBackup({ report, nodes, backup }: Facts): Concern[] {
  const has = (...kinds: FindingKind[]) => report.doctor?.findings.some(({ kind }) => kinds.includes(kind));
  if (has("no_backup", "backup_failing", "backup_stale")) return [];
  const concern = (level: Concern["level"], title: string, advice: string, command?: string): Concern[] => [
    { id: "backup", level, affects: ["data"], title, action: "Check the backup", advice, command },
  ];
  if (backup === null || (backup.hasStore && backup.storeUp === null)) {
    return [unknown("backup", ["data"], "The state of the backup is not known", formatCommand("status", report.db))];
  }
  if (backup.storeUp === false) {
    return concern(
      "bad",
      "The backup's store cannot be read",
      "To see the cause, run:",
      formatCommand("snapshots", report.db),
    );
  }
  if (backup.snapshot === null) {
    return concern("warning", "The backup has no snapshot yet", "Nothing can be restored until the first is stored.");
  }
  if (backup.hasStore || nodes.length === 0 || nodes.some((node) => node.state === "runs" && node.backup)) return [];
  return concern("warning", "No running node reports a store", "New changes need a node with --store to be backed up.");
}

function checkRestoreTest({ report, nodes, backup }: Facts): Concern[] {
  // Another node may have run the test, so this needs their reports.
  if (!backup?.snapshot || backup.tested !== null || nodes.length === 0) return [];
  const tester = nodes.find((node) => backup.hasStore ? node.id === report.node : node.state === "runs" && node.backup);
  // `checkBackup` reports that no running node has a store.
  if (tester === undefined) return [];
  return [{
    id: "restore_test",
    level: "warning",
    affects: [],
    title: "No node has tested a restore",
    action: "Test the backup",
    advice: "Only a trial restore proves that the backup works:",
    ...commandOn(tester, report, (dbPath) => `${formatCommand("verify", dbPath)} --restore`),
  }];
}

function checkConflicts({ report: { db, conflicts } }: Facts): Concern[] {
  // The doctor reports the conflicts that removed a record or changed its ID.
  const others = (conflicts?.unresolved ?? 0) - sum((conflicts?.lost ?? []).map(({ rows }) => rows)) -
    sum((conflicts?.renumbered ?? []).map(({ entries }) => entries));
  if (others <= 0) return [];
  return [{
    id: "conflicts",
    level: "warning",
    affects: ["data"],
    title: `${formatCount(others, "write")} lost to a conflicting write`,
    action: "Review the conflicts",
    advice: "Restore or dismiss each conflict. They are listed below, and by:",
    command: formatCommand("conflicts", db),
  }];
}
