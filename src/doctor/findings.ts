/** Defines what `marmot doctor` can find, worst first, with the consequence and remedy of each kind of finding. */
import { formatCount } from "../core/format.ts";
import { type Advice, FAULT_ERRORS, FAULT_WARNINGS } from "../core/fault_codes.ts";
import { sum } from "../core/numbers.ts";
import { completeMessage, hasRole, writeRemedy } from "../state/remedies.ts";
import type { OrphanedRows } from "../state/verify_report.ts";

export type Severity = "error" | "warning";

/** One affected table, or one cause for findings that concern the whole database. */
export interface FindingItem {
  readonly table?: string;
  readonly detail?: string;
  /** The number of affected rows. */
  readonly rows?: number;
  /** A statement that repairs or lists the affected rows. */
  readonly sql?: string;
  /** A Marmot command that applies the remedy to this item. */
  readonly command?: string;
}

interface FindingAdvice extends Omit<Advice, "remedy"> {
  /** @param takeTurns explains how to let only one node write at a time */
  readonly remedy: (command: (name: string) => string, takeTurns: string) => string;
  /** The remedy on a reader or a device, if no full member can apply it for that node. */
  readonly roleRemedy?: string;
}

/** What is known about the causes, for remedies that depend on them. */
export interface RemedyContext {
  /** Replaces the advice to use a proxy, on a node that already has the write lease. */
  readonly takeTurns?: string | undefined;
  /** These replace the general remedies. */
  readonly remedies?: { readonly [kind: string]: string };
}

const USE_PROXY = "Run a web site with `marmot serve` and --proxy, so that only one node writes at a time.";
const VACUUM_COMMAND = 'sqlite3 -cmd ".timeout 10000" FILE VACUUM';
const USE_SUM = "Or add up the changes of a column that the application only adds to or subtracts from, but never of " +
  "an ID, a state or a total that it recounts:";

const tables = (count: number) => formatCount(count, "table");

function describeSchemaSwitch(command: (name: string) => string): string {
  return "Run this on the node with the newest schema, after which dropped tables replicate too: " +
    `${command("schema")} replicated`;
}

/** The keys of both tables appear in JSON output and metrics, and must not change. */
const ERRORS = {
  ...FAULT_ERRORS,
  lost_records: {
    title: (count) => `${formatCount(count, "record")} lost in conflicts`,
    consequence: "Two nodes created rows with the same key or UNIQUE value, and only one row of each pair was kept, " +
      "or a node skipped a change while a migration replaced the table's key.",
    remedy: (command) => `Restore or dismiss each lost row: ${command("conflicts")}`,
  },
  renumbered_rows: {
    title: (count) => `${formatCount(count, "row")} renumbered`,
    consequence: "An old ID in a session, a URL or a column without a foreign key can now name another row.",
    remedy: (command) => `Correct what refers to the old IDs, and then dismiss the conflicts: ${command("conflicts")}`,
  },
  differing_rows: {
    title: (count) => `${formatCount(count, "row")} not the same on all nodes`,
    consequence:
      "The application sees different data on each node, and updates do not reach a node that lacks the row. " +
      "The table was excluded for a time or renamed during writes, a write bypassed the triggers, or a disk is damaged.",
    remedy: (command) =>
      "Copy the rows to keep to one node, and make the others match it with --repair --from NODE. To list the rows, " +
      `and to confirm the repair: ${command("verify")}`,
  },
  orphaned_rows: {
    title: (count) => `${formatCount(count, "row")} with a foreign key to a missing row`,
    consequence: "The application may fail on these rows or never show them.",
    remedy: (command) =>
      "Insert the missing rows, or review the SQL above and run it on one node. A SELECT only lists the rows, " +
      `because the schema declares no ON DELETE action. If Marmot is running, confirm the repair: ${command("verify")}`,
  },
  colliding_ids: {
    title: (count) => `IDs can collide in ${tables(count)}`,
    consequence: "Two nodes that insert at the same time choose the same ID, and one of the rows is overwritten.",
    remedy: (command, takeTurns) =>
      `${takeTurns} Or add AUTOINCREMENT, which gives each node its own IDs: ${command("doctor")} --fix`,
    fixable: true,
  },
  colliding_keys: {
    title: (count) => `Keys can collide in ${tables(count)} that --fix does not change`,
    consequence: "Two nodes that insert at the same time choose the same key, and one of the rows is overwritten.",
    remedy: (command, takeTurns) =>
      `${takeTurns} Or insert into each table on only one node, or rebuild it with INTEGER PRIMARY KEY AUTOINCREMENT. ` +
      `If it accepts IDs with gaps, this converts it: ${command("ids")} --autoincrement TABLE`,
  },
} as const satisfies Record<string, FindingAdvice>;

const WARNINGS = {
  ...FAULT_WARNINGS,
  schema_cache: {
    title: (count) => `The application may be using an old schema on ${formatCount(count, "node")}`,
    consequence: "A request on another node has changed the schema. An application that caches it, such as " +
      "PocketBase or Directus, can drop new fields from writes and keep old access rules.",
    remedy: () =>
      "Restart the application on these nodes. If it changes its schema while it runs, use `marmot run --exclusive`.",
  },
  unreplicated_tables: {
    title: (count) => `${tables(count)} not replicated`,
    consequence: "Each node has different rows in these tables, so the application behaves differently on each.",
    remedy: () => "Remove the cause, or start Marmot with --exclude TABLE if the table is meant to be local.",
  },
  unmatched_patterns: {
    title: (count) => `${formatCount(count, "table pattern")} without a match`,
    consequence: "If a pattern is mistyped, Marmot replicates other tables than you intended.",
    remedy: () => "Correct the pattern on every node, unless the application creates the table later.",
  },
  uncompared_tables: {
    title: (count) => `${tables(count)} formerly excluded or renamed, and not yet compared with all nodes`,
    consequence: "Rows that were written during the exclusion or the migration may differ between nodes.",
    remedy: (command) =>
      "Start all nodes without the exclusion, or finish the migration on all of them. Marmot then compares the " +
      `tables. To do so now: ${command("verify")}`,
  },
  contended_unique: {
    title: (count) => `Two nodes are likely to choose the same UNIQUE value in ${tables(count)}`,
    consequence:
      "If the application takes the next free number or slug on two nodes at once, one of the two rows is deleted.",
    remedy: (_, takeTurns) => `${takeTurns} Or send the requests that create these rows to one node.`,
  },
  application_ids: {
    title: (count) => `The application appears to choose the IDs in ${tables(count)}`,
    consequence: "If it counts them up, two nodes choose the same ID, and one of the rows is overwritten.",
    remedy: () =>
      "Unless the IDs are random, use --proxy if the application reads the last ID from the database, or " +
      "`marmot run --exclusive` if it counts in memory.",
  },
  restricted_ids: {
    title: (count) => `AUTOINCREMENT can make inserts fail in ${tables(count)}`,
    consequence: "Each node uses its own blocks of IDs and never reuses one, so the table may reject the next ID.",
    remedy: (command) => `If inserts fail, remove the keyword: ${command("ids")} --revert TABLE`,
    sparesData: true,
  },
  contested_columns: {
    title: (count) => `Two nodes have changed the same value at once in ${formatCount(count, "column")}`,
    consequence: "Only one change remains. If both wrote the same value, as when each sells one of ten items or " +
      "claims the same job, no conflict is logged.",
    remedy: (command, takeTurns) => `Check the values. ${takeTurns} ${USE_SUM} ${command("merge")} TABLE --sum COLUMN`,
  },
  counter_columns: {
    title: (count) => `Counters can lose increments in ${tables(count)}`,
    consequence: "Marmot replicates a column's new value. If two nodes add to it at once, only one addition remains.",
    remedy: (command, takeTurns) => `${takeTurns} ${USE_SUM} ${command("merge")} TABLE --sum COLUMN`,
  },
  timestamp_conflicts: {
    title: (count) => `${formatCount(count, "conflict")} over a last-modified time only`,
    consequence: "Both edits were kept, but each such pair adds an unresolved conflict, and the earlier time can win.",
    remedy: (command) => `Keep the later time in each column above: ${command("merge")} TABLE --max COLUMN`,
  },
  duplicate_numbers: {
    title: (count) => `Two nodes can give different rows the same number in ${tables(count)}`,
    consequence: "Both rows are kept, but the application confuses them.",
    remedy: (_, takeTurns) =>
      `${takeTurns} Or write the rows that share a numbering, such as one tree or one study, on one node.`,
  },
  queue_tables: {
    title: (count) => `Job queues or locks in ${tables(count)}`,
    consequence: "Two nodes can claim the same job or take the same lock, so work can run twice.",
    remedy: (command) =>
      "Give each node its own queue with --exclude TABLE. Or run workers and schedulers on one node at a time, adding " +
      `--with-lease for a site: ${command("lock")} --name NAME -- COMMAND`,
  },
  proxy_settings: {
    title: (count) => `The proxy runs without ${formatCount(count, "recommended setting")}`,
    consequence: "The site can be slower or less available than on one machine.",
    remedy: () => "Switch on the settings above. They are the defaults of `marmot serve` for a new cluster.",
    sparesData: true,
  },
  writing_reads: {
    title: (count) => `The application writes during read requests to ${formatCount(count, "route")}`,
    consequence: "These writes do not hold the write lease, so they can conflict with those of other nodes.",
    remedy: () => "Start Marmot with the options above on every node.",
  },
  blocking_routes: {
    title: (count) => `Requests to ${formatCount(count, "route")} delay the writes of other nodes`,
    consequence: "While nodes take turns, every write on another node waits for the slowest request on this one.",
    remedy: () => "Start every node with --proxy-forward. Exempt routes that do not write with --proxy-read.",
  },
  unleased_writes: {
    title: () => "The database is also written without the write lease",
    consequence: "Background threads, jobs and read requests that write can still conflict with other nodes.",
    remedy: (command) =>
      "Run cron jobs and migrations under the lease, adding --name NAME --with-lease for a worker: " +
      `${command("lock")} -- COMMAND`,
  },
  application_functions: {
    title: (count) => `Triggers or indexes need the application in ${tables(count)}`,
    consequence: "Marmot cannot write to these tables, so changes from other nodes are parked and never appear.",
    remedy: () =>
      "If the triggers fill an R-tree or a full-text table with its own content, start Marmot with --virtual-tables. " +
      "Otherwise, rewrite the trigger, index or generated column with built-in functions, or use --exclude TABLE.",
  },
  unindexed_tables: {
    title: (count) => `No key and no index in ${tables(count)}`,
    consequence: "Every replicated change scans the table, and concurrent updates of a row keep both versions.",
    remedy: () => "Add a primary key or a UNIQUE index on NOT NULL columns. Any other index avoids the scans.",
  },
  possible_orphans: {
    title: (count) => `${formatCount(count, "row")} with a foreign key to a row that this node lacks`,
    consequence: "This node is stopped or behind, so the missing rows may still arrive.",
    remedy: () => "Run this command again when the node is running and has caught up.",
  },
  frequent_connections: {
    title: () => "The application keeps opening new connections",
    consequence: "Each one parses the whole schema, including Marmot's triggers, so the node serves fewer pages.",
    remedy: () =>
      "Keep connections open: set CONN_MAX_AGE to None in Django, or PDO::ATTR_PERSISTENT to true in PHP and in " +
      "Laravel's connection options. Elsewhere, use a connection pool.",
  },
  lease_triggers: {
    title: () => "The write lease has left triggers that slow down new connections",
    consequence: "Since `marmot lock` or a proxy first used the lease, a connection costs about 1.7 times as much.",
    remedy: (command) => `To remove them until its next use, run this on each node: ${command("doctor")} --fix`,
    fixable: true,
  },
  differing_schemas: {
    title: (count) => `${formatCount(count, "node")} with other tables or columns than this one`,
    consequence: "Rows that need the missing tables or columns wait, and the application may have skipped a migration.",
    remedy: (command) => `Run the same migrations on every node, or replicate them. ${describeSchemaSwitch(command)}`,
  },
  separate_migrations: {
    title: () => "Migrations replicate apart from their rows",
    consequence: "A migration that writes rows can take effect once on each node, or fail on the second.",
    remedy: describeSchemaSwitch,
  },
  exclusive_migrations: {
    title: () => "Prisma's migrations need the database to themselves",
    consequence: 'Beside the connection of Marmot, they fail with "database is locked".',
    remedy: (command) =>
      `Set PRISMA_SCHEMA_DISABLE_ADVISORY_LOCK=1 for them, or run them with: ${
        command("lock")
      } --maintenance -- COMMAND`,
  },
  free_pages: {
    title: () => "The database file consists mostly of free pages",
    consequence: "SQLite will reuse the space, but other files cannot. VACUUM shrinks only the file of its own node.",
    remedy: (command) => `Run it on each node that reports this: ${command("lock")} -- ${VACUUM_COMMAND}`,
    roleRemedy: `Run \`${VACUUM_COMMAND}\` on this node while its application is idle.`,
  },
  rollback_journal: {
    title: () => "The database uses a rollback journal",
    consequence: 'Marmot and the application block each other, which causes "database is locked" errors.',
    remedy: () =>
      "Start Marmot with `marmot serve` or --wal. The database and its -wal and -shm files must be on one local disk. " +
      "Containers must mount the database's directory, never only the file.",
    sparesData: true,
  },
  no_backup: {
    title: () => "No continuous backup",
    consequence: "Replication also copies mistakes, such as a wrong DELETE, to every node.",
    remedy: (command) =>
      "Restart each node with its usual command and --store, followed by the same directory or S3, SFTP or WebDAV " +
      `address. Then test the backup: ${command("verify")} --restore`,
  },
} as const satisfies Record<string, FindingAdvice>;

export type FindingKind = keyof typeof ERRORS | keyof typeof WARNINGS;

/** The items of each kind of finding. A kind without items was not found. An empty item only counts. */
export type Observations = { readonly [Kind in FindingKind]?: readonly FindingItem[] };

/** An entry of `marmot doctor --json`. */
export interface Finding {
  readonly kind: FindingKind;
  readonly severity: Severity;
  readonly title: string;
  /** The number of affected rows, tables or causes. */
  readonly count: number;
  readonly consequence: string;
  readonly remedy: string;
  readonly fixable: boolean;
  readonly items: readonly FindingItem[];
}

export interface Findings {
  readonly errors: number;
  readonly warnings: number;
  /** Worst first. */
  readonly findings: readonly Finding[];
  /** The excluded tables that have rows. They are no finding, because they are normally meant to be local. */
  readonly excluded?: readonly string[];
}

export function endangersData(kind: FindingKind): boolean {
  const advice: FindingAdvice = { ...ERRORS, ...WARNINGS }[kind];
  return advice.sparesData !== true;
}

/** Separates a remedy's text from its command, which always comes last. */
export function splitRemedy(remedy: string): { readonly advice: string; readonly command: string | undefined } {
  const [, advice = remedy, command] = /^(.*?:) (marmot .*)$/s.exec(remedy) ?? [];
  return { advice, command };
}

export function listFindingKinds(severity: Severity): FindingKind[] {
  return Object.keys(severity === "error" ? ERRORS : WARNINGS) as FindingKind[];
}

/** @param dbPath the database path to use in suggested commands */
export function buildFindings(observations: Observations, dbPath: string, context: RemedyContext = {}): Findings {
  const { takeTurns = USE_PROXY, remedies } = context;
  const kinds = Object.entries({ ...ERRORS, ...WARNINGS }) as [FindingKind, FindingAdvice][];
  const findings = kinds.flatMap(([kind, advice]): Finding[] => {
    const items = observations[kind] ?? [];
    if (items.length === 0) return [];
    const severity = kind in ERRORS ? "error" : "warning";
    const { consequence, fixable = false } = advice;
    const count = sum(items.map(({ rows = 1 }) => rows));
    const written = remedies?.[kind] ?? (hasRole(dbPath) ? advice.roleRemedy : undefined) ??
      writeRemedy((command) => advice.remedy(command, takeTurns), dbPath);
    const remedy = completeMessage(written, { dbPath });
    const listed = items.filter(({ table, detail }) => (table ?? detail) !== undefined)
      .map((item) => ({
        ...item,
        ...item.detail !== undefined && { detail: completeMessage(item.detail, { dbPath }) },
        ...item.command !== undefined && { command: completeMessage(item.command, { dbPath }) },
      }));
    return [{ kind, severity, title: advice.title(count), count, consequence, remedy, fixable, items: listed }];
  });
  const errors = findings.filter(({ severity }) => severity === "error").length;
  return { errors, warnings: findings.length - errors, findings };
}

export function describeOrphans({ table, columns, parent, rows, sql }: OrphanedRows): FindingItem {
  return { table, detail: `${formatCount(rows, "row")} whose ${columns.join(", ")} is not in ${parent}`, rows, sql };
}
