/** Assigns every test file to its suites and runtimes, and estimates how much CPU it uses. */
import { readFileSync } from "node:fs";
import { availableParallelism } from "node:os";

export const SUITES = ["fast", "integration", "soak"] as const;
export type Suite = typeof SUITES[number];
export type RuntimeName = "deno" | "bun";

/** A name is a path below tests/ without ".test.ts". A name that ends with a slash stands for the whole folder. */
type Names = readonly string[];

/** The fast suite uses no programs except the runtimes and nats-server, which the test runner fetches. */
const FAST: Names = [
  "unit/",
  "e2e/essentials",
  "e2e/habits",
  "project/code_rules",
  "project/flag_names",
  "project/json_reference",
  "project/library_options",
  "project/reference_docs",
  "project/suggested_commands",
  "project/test_results",
  "project/test_suites",
];

/** Unit tests that need Python or the sqlite3 shell as a second process. */
const NEEDS_TOOLS: Names = [
  "unit/sqlite/copy",
  "unit/runtime/file_open_watcher",
  "unit/runtime/file_watcher",
  "unit/runtime/open_transactions",
  "unit/sqlite/wal_guard",
];

/** The integration suite takes over the slowest unit tests, so that the fast suite takes about four minutes. */
const SLOW_UNITS: Names = [
  "unit/replication/apply/conflicts",
  "unit/uploads/file_sync",
  "unit/replication/repair/gap_responses",
  "unit/replication/capture/initial_values",
  "unit/replication/keyless_tables",
  "unit/node/faults",
  "unit/replication/lease/lease_handover",
  "unit/replication/lease/local_undo",
  "unit/backup/recovery_points",
  "unit/backup/restored_settings",
  "unit/backup/store_identity",
  "unit/schema/schema_replication",
  "unit/cluster/consecutive_ids",
  "unit/cluster/setting_recovery",
  "unit/replication/unusual_schemas",
  "unit/replication/virtual_tables",
  "unit/node/restored_broker",
  "unit/node/old_disk",
  "unit/backup/skipped_snapshots",
  "unit/backup/search_indexes",
  "unit/replication/lease/lease_priority",
  "unit/replication/repair/delete_actions",
  "unit/proxy/proxy",
  "unit/schema/different_migrations",
];

/** The slowest files, and those that measure failure rates on an idle machine. `soakOnly` moves a single test. */
const SOAK_ONLY: Names = [
  "applications/django",
  "applications/django_deferred",
  "applications/drizzle",
  "applications/replicated_schema",
  "applications/sequelize",
  "broker/shrink",
  "broker/store_integrity",
  "cluster/address_change",
  "cluster/autocluster",
  "cluster/demo",
  "cluster/distant_brokers",
  "cluster/fault_matrix_invited",
  "cluster/five_brokers",
  "cluster/manifest_full_stop",
  "cluster/manifests",
  "cluster/production",
  "cluster/replaced_volumes",
  "cluster/seed_rollback",
  "cluster/seed_rollback_early",
  "cluster/take_over",
  "cluster/two_machines_cut_off",
  "e2e/backup_docs",
  "e2e/cluster_clone",
  "e2e/deferred",
  "e2e/guide_examples",
  "e2e/lifecycle",
  "e2e/lock_library",
  "e2e/machines",
  "e2e/outage",
  "e2e/slow_link",
  "e2e/wal",
  "project/package",
  "project/package_from_git",
  "property/restore_histories",
  "property/simulation_tool",
  "property/torture",
];

/** Tests that the soak suite repeats with fresh seeds and larger sizes. */
const RANDOMIZED: Names = [
  "broker/guard_protocol",
  "cluster/default_histories",
  "property/",
  "unit/replication/apply/unusable_rows",
  "unit/wire/message_codec",
  "unit/replication/capture/pending_index",
  "unit/proxy/proxy_framing",
  "unit/sqlite/range_digest",
  "unit/wire/row_key",
];

/** Tests with fixed seeds that run at their full size only in the soak suite. See `sized` in tests/harness/runner/seeds.ts. */
const LARGER_IN_SOAK: Names = ["cluster/machine_replacement", "e2e/crash", "e2e/tables", "e2e/transactions"];

const BOTH_RUNTIMES: Names = ["unit/", "e2e/essentials"];

/** To keep the fast suite short, it runs these only on Deno. The soak suite runs them on Bun. */
const BUN_IN_SOAK: Names = ["unit/"];

/** The unit tests that depend most on the runtime's SQLite, files and sockets. CI runs them on Bun too. */
const BUN_IN_INTEGRATION: Names = [
  "unit/sqlite/application_triggers",
  "unit/runtime/atomic_file",
  "unit/replication/capture/capture",
  "unit/sqlite/checkpoint",
  "unit/sqlite/connection",
  "unit/sqlite/content_digest",
  "unit/sqlite/entry_reader",
  "unit/state/file_identity",
  "unit/node/file_replaced",
  "unit/runtime/https_proxy",
  "unit/runtime/log",
  "unit/sqlite/log_heads",
  "unit/runtime/memory_trimmer",
  "unit/sqlite/migration_planner",
  "unit/proxy/proxy",
  "unit/proxy/proxy_lifecycle",
  "unit/proxy/proxy_spool",
  "unit/sqlite/range_digest",
  "unit/sqlite/rows",
  "unit/http/streamed_response",
  "unit/sqlite/transient_errors",
  "unit/sqlite/trigger_policy",
  "unit/replication/apply/unique_violations",
  "unit/replication/unusual_schemas",
];

/**
 * Tests that start processes are too slow to run twice. These run on Bun and all others on Deno, so that each runtime
 * covers a part of every subsystem.
 */
const BUN: Names = [
  "broker/change_stream",
  "broker/cluster_topology",
  "broker/leader_balancing",
  "broker/migrate_streams",
  "broker/permissions",
  "broker/replaced_while_joining",
  "broker/server_disk",
  "broker/server_recovery",
  "broker/shrink",
  "broker/store_integrity",
  "broker/streams",
  "broker/verify_scheduler",
  "cluster/autocluster",
  "cluster/gateways",
  "cluster/invite",
  "cluster/manifest_full_stop",
  "cluster/manifests",
  "cluster/route_proxy",
  "cluster/take_over",
  "e2e/backup_docs",
  "e2e/change_feed",
  "e2e/cli_run",
  "e2e/cluster_clone",
  "e2e/completion",
  "e2e/conflicts",
  "e2e/crash",
  "e2e/deferred",
  "e2e/dropped_tables",
  "e2e/foreign_keys",
  "e2e/full_disk",
  "e2e/ids",
  "e2e/keys",
  "e2e/library",
  "e2e/machines",
  "e2e/monitoring",
  "e2e/rebuild",
  "e2e/remote_stores",
  "e2e/restore_cluster",
  "e2e/resync",
  "e2e/schema_change",
  "e2e/service",
  "e2e/slow_link",
  "e2e/snapshot",
  "e2e/static_cluster",
  "e2e/store_safety",
  "e2e/stream_recovery",
  "e2e/tables",
  "e2e/transactions",
  "e2e/unique",
  "e2e/values",
  "e2e/verify",
  "e2e/wal",
  "property/id_histories",
  "property/schema_histories",
  "property/simulation",
  "property/simulation_tool",
  "property/torture_invariants",
];

/** These tests start Marmot as a process, so they can also test a compiled executable. */
const STARTS_MARMOT: Names = ["e2e/", "cluster/", "applications/"];
const EXECUTABLE_ONLY: Names = ["e2e/runtime_conformance", "e2e/smoke"];

/** The tests that compilation could affect, by executable. With --executables, they replace the tests of the source. */
export const EXECUTABLE_TESTS: Readonly<Record<string, Names>> = {
  "dist/marmot": [
    "cluster/default_histories",
    "cluster/departure",
    "cluster/executable",
    "cluster/fault_matrix",
    "cluster/fault_matrix_invited",
    "cluster/machine_replacement",
    "cluster/restored_majority",
    "cluster/site_recovery",
    "cluster/slow_machine",
    "cluster/take_over_backup",
    "cluster/tutorial",
    "cluster/two_machines",
    "cluster/two_machines_cut_off",
    "cluster/two_machines_loss",
    "cluster/witness",
    "e2e/change_feed",
    "e2e/cli_run",
    "e2e/crash",
    "e2e/fts",
    "e2e/http",
    "e2e/locked_migrations",
    "e2e/locked_restore",
    "e2e/lock",
    "e2e/proxy",
    "e2e/proxy_bodies",
    "e2e/proxy_cost",
    "e2e/run_child",
    "e2e/runtime_conformance",
    "e2e/smoke",
    "e2e/snapshot_time",
    "e2e/store_network",
    "e2e/values",
  ],
  "dist/marmot-bun": [
    "cluster/backpressure",
    "e2e/locked_restore",
    "e2e/proxy_bodies",
    "e2e/runtime_conformance",
    "e2e/smoke",
    "e2e/values",
  ],
};

/** The name of the script that stands in for the executable in test_bundle.ts. */
export const BUNDLE_PROGRAM = "marmot-bundle";

/** These tests compute continuously. */
const CPU_BOUND: Names = ["property/"];

/** These tests run many processes, which need spare CPU time to start. They mostly wait for timeouts and elections. */
const MANY_PROCESSES: Names = ["cluster/"];

const RUNS_ALONE: Names = [
  // These count transactions that start between Marmot's last check for readers and its commit. That interval grows
  // whenever another test preempts the process.
  "e2e/deferred",
  "applications/django_deferred",
  // This needs the broker's default port to stay in use, and the nodes of other tests take and release that port.
  "broker/server_start",
  // Six sites with their brokers need both cores to hand over within the time that Marmot allows a departure.
  "cluster/machine_replacement",
];

/** Every name above, so that a test can detect names that no longer exist. */
export const LISTED_NAMES: Names = [
  FAST,
  NEEDS_TOOLS,
  SLOW_UNITS,
  SOAK_ONLY,
  RANDOMIZED,
  LARGER_IN_SOAK,
  BOTH_RUNTIMES,
  BUN_IN_INTEGRATION,
  BUN,
  STARTS_MARMOT,
  EXECUTABLE_ONLY,
  ...Object.values(EXECUTABLE_TESTS),
  CPU_BOUND,
  MANY_PROCESSES,
  RUNS_ALONE,
  BUN_IN_SOAK,
].flat();

export function isListed(file: string, names: Names): boolean {
  return names.some((name) => name.endsWith("/") ? file.startsWith(`tests/${name}`) : file === `tests/${name}.test.ts`);
}

/** Returns the runtimes on which a file tests the source code. */
export function runtimesOf(file: string): RuntimeName[] {
  if (isListed(file, EXECUTABLE_ONLY)) return [];
  if (isListed(file, BOTH_RUNTIMES)) return ["deno", "bun"];
  return isListed(file, BUN) ? ["bun"] : ["deno"];
}

function hasSoakOnlyTest(file: string): boolean {
  return /^import \{ soakOnly \}/m.test(readFileSync(new URL(`../${file}`, import.meta.url), "utf8"));
}

export function isInSuite(file: string, suite: Suite): boolean {
  if (isListed(file, SOAK_ONLY)) return suite === "soak";
  if (suite === "soak") return isListed(file, [...RANDOMIZED, ...LARGER_IN_SOAK]) || hasSoakOnlyTest(file);
  const isFast = isListed(file, FAST) && !isListed(file, [...NEEDS_TOOLS, ...SLOW_UNITS]);
  return isFast === (suite === "fast");
}

/** Returns the runtimes on which a suite runs a file against the source code. */
export function runtimesInSuite(file: string, suite: Suite): RuntimeName[] {
  const isSplit = isListed(file, BUN_IN_SOAK) && !isListed(file, NEEDS_TOOLS);
  const isBunSuite = suite === (isListed(file, BUN_IN_INTEGRATION) ? "integration" : "soak");
  if (isInSuite(file, suite)) return isSplit && !isBunSuite ? ["deno"] : runtimesOf(file);
  return isSplit && isBunSuite ? ["bun"] : [];
}

export function canTestExecutable(file: string): boolean {
  return isListed(file, STARTS_MARMOT);
}

/** Returns the number of cores that the runner reserves while the file runs. */
export function coresFor(file: string): number {
  if (isListed(file, RUNS_ALONE)) return availableParallelism();
  if (isListed(file, CPU_BOUND)) return 0.75;
  // All other tests spend more than half of their time waiting.
  return isListed(file, MANY_PROCESSES) ? 0.5 : 0.375;
}
