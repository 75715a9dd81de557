/** Defines the codes of a node's faults, worst first. They appear in JSON output and metrics, and must not change. */
import { formatCount } from "./format.ts";

export interface Advice {
  /** @param count the number of affected rows if the items have row counts, and otherwise the number of items */
  readonly title: (count: number) => string;
  readonly consequence: string;
  /** @param command returns a Marmot command for this database */
  readonly remedy: (command: (name: string) => string) => string;
  /** True if `marmot doctor --fix` applies the remedy. */
  readonly fixable?: true;
  /** True if it concerns only speed or availability. Otherwise, data can be lost or differ. */
  readonly sparesData?: true;
  /** True if a node with this fault cannot stand in for a lost machine. */
  readonly disablesNode?: true;
}

export type FaultCode =
  | "site_failing"
  | "disk_full"
  | "broker_down"
  | "incomplete_site"
  | "replication_blocked"
  | "history_forked"
  | "changes_set_aside"
  | "changes_held"
  | "incomplete_tables"
  | "schema_rejected"
  | "verification_unanswered"
  | "missing_uploads"
  | "open_database"
  | "backup_failing"
  | "backup_stale"
  | "broker_offline"
  | "single_broker"
  | "unlisted_database"
  | "unused_database"
  | "differing_patterns"
  | "apply_delay"
  | "degraded";

export const FAULT_ERRORS = {
  site_failing: {
    title: () => "The proxy is rejecting requests",
    consequence: "The visitors of this node get errors.",
    remedy: (command) =>
      "Make sure that the application runs and answers at --proxy-target. For other causes, read Marmot's log and " +
      `run: ${command("status")}`,
    sparesData: true,
    disablesNode: true,
  },
  disk_full: {
    title: () => "The disk is full",
    consequence: "Neither the application nor Marmot can write.",
    remedy: () => "Free some space, but keep the -wal file and the data directory. Marmot then continues.",
    disablesNode: true,
  },
  broker_down: {
    title: () => "This node's broker cannot restart",
    consequence: "Replication continues only while most brokers run.",
    remedy: () => "Correct the cause above; Marmot retries. Stop no other machine meanwhile.",
    disablesNode: true,
  },
  incomplete_site: {
    title: () => "This node does not replicate the whole site",
    consequence: "Its application runs no write requests.",
    remedy: () => "Correct the cause above. All nodes must list the same databases and --files directories.",
  },
  replication_blocked: {
    title: () => "This node is not replicating everything",
    consequence: "The application sees different data on each node.",
    remedy: () => "Correct the cause above. Marmot then continues from where it stopped.",
    disablesNode: true,
  },
  history_forked: {
    title: () => "Some nodes have applied different changes",
    consequence: "Each side lacks rows of the other, and may be ignoring its later writes.",
    remedy: () => 'Follow "Reunite nodes with different histories" in docs/operate/recover.md.',
  },
  changes_set_aside: {
    title: () => "Some writes may be only in a kept copy",
    consequence: "After a restore or a power failure, the node could not tell whether it had already published them.",
    remedy: () => "Compare the copy with the database, and repeat the missing writes.",
  },
  changes_held: {
    title: () => "This node holds back writes that it cannot publish",
    consequence: "They exist only on this node, which still receives the changes of the others.",
    remedy: () => "Correct the cause above, and keep this node's database. Marmot then publishes the writes.",
  },
  incomplete_tables: {
    title: (count) => `${formatCount(count, "table")} with changes that have not reached all nodes`,
    consequence: "The application sees different data on each node.",
    remedy: (command) =>
      "Correct the cause above, such as a constraint that rejects another node's row; Marmot retries. For a function " +
      `that only the application has, see the warning about triggers and indexes in: ${command("doctor")}`,
    disablesNode: true,
  },
  schema_rejected: {
    title: () => "The cluster's schema record is invalid",
    consequence: "This node keeps its schema and still replicates rows, but schema changes may not reach other nodes.",
    remedy: (command) =>
      "Marmot writes no such record, so find out who else has the cluster's credentials. Then run this on a node that " +
      `has the correct schema: ${command("schema")} --decide`,
  },
  verification_unanswered: {
    title: () => "A running node did not answer the last verification",
    consequence: "Its rows were not compared, and it may be ignoring other nodes' changes.",
    remedy: (command) => `Check that node's status and log, restart Marmot there, and run: ${command("verify")}`,
  },
  missing_uploads: {
    title: () => "No running node has some uploads",
    consequence: "Unless they were backed up earlier, the latest restore is incomplete, and --create refuses it.",
    remedy: (command) =>
      "Start the node that has them, or see docs/operate/recover.md. To give up a lost file, delete it after " +
      `replacing it with: ${command("lock")} -- touch FILE`,
  },
  open_database: {
    title: () => "A SQLite database in --files cannot be replicated",
    consequence: "Requests that change it get status 504. A node whose copy is outdated serves no writes.",
    remedy: (command) =>
      "If this node's copy is outdated, restart its application. Then list the file as a database in the command of " +
      'the node that has changed it last, as in "Add a database" in docs/site/data.md. Stop each other node, move its ' +
      "copy aside, and list the file there too. Move a local cache out of --files. If this node's copy " +
      "was never stored, stop its application and move the file and its WAL out of --files. Marmot then writes the " +
      `cluster's version. To keep this node's instead, restore it from that copy with: ${command("lock")} -- COMMAND`,
  },
  backup_failing: {
    title: () => "The backup is failing",
    consequence: "Recent changes cannot be restored from it.",
    remedy: (command) => `Correct the cause above; Marmot retries. Then test it: ${command("verify")} --restore`,
  },
  backup_stale: {
    title: () => "The backup is out of date",
    consequence: "No node is backing up the database, so recent changes may not be restorable.",
    remedy: (command) => `Start a node with --store. If one is running, read its faults in: ${command("nodes")}`,
  },
} as const satisfies Partial<Record<FaultCode, Advice>>;

export const FAULT_WARNINGS = {
  broker_offline: {
    title: () => "A broker is offline",
    consequence: "Replication, the backup and a site's writes continue only while most brokers are reachable.",
    remedy: (command) =>
      "Start it or repair the network, and stop no other machine meanwhile. If it is lost, see " +
      "docs/operate/machines.md. If its node has left, add a machine. " +
      `To list the brokers: ${command("nodes")}`,
    sparesData: true,
  },
  single_broker: {
    title: () => "All nodes depend on one broker",
    consequence: "If its machine is lost, replication, the backup and a site's writes stop.",
    remedy: (command) =>
      "Start every node, and let each machine reach the others' gateway ports through the firewall. Marmot retries. " +
      `To keep one broker on purpose: ${command("cluster shrink")}`,
    sparesData: true,
  },
  unlisted_database: {
    title: () => "A database next to the site's is not replicated",
    consequence: "What the application writes there is lost with this machine, even if the request was confirmed.",
    remedy: () =>
      "Correct the application's path, or add the file to the command of every node. Move a copy or a local cache " +
      "to another directory.",
  },
  unused_database: {
    title: () => "The application may be using another database",
    consequence: "Its writes would then be confirmed without reaching any other node.",
    remedy: () => "Make sure that the application opens the files that Marmot's command lists.",
  },
  differing_patterns: {
    title: (count) => `${formatCount(count, "table")} that only some nodes replicate`,
    consequence: "The rows of such a table differ between nodes, and verification does not compare them.",
    remedy: () => "Unless that is intended, start every node with the same --include and --exclude.",
  },
  apply_delay: {
    title: () => "Changes from other nodes wait for the application's transactions",
    consequence: "Marmot commits between them, so that none fails with SQLITE_BUSY. This causes most of the lag.",
    remedy: () =>
      "If every transaction that writes starts with BEGIN IMMEDIATE, start Marmot with --max-apply-delay 0ms. " +
      "Otherwise, make them do so first, or keep transactions shorter.",
    sparesData: true,
  },
  degraded: {
    title: (count) => `This node reports ${formatCount(count, "problem")}`,
    consequence: "Replication continues.",
    remedy: () => "Correct the cause above. Marmot's log has the details.",
  },
} as const satisfies Partial<Record<FaultCode, Advice>>;

export const FAULT_ADVICE: Record<FaultCode, Advice> = { ...FAULT_ERRORS, ...FAULT_WARNINGS };
