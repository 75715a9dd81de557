/**
 * Selects the tests that `deno task test --devices` repeats with the role `device`. The first node of each cluster then
 * runs the broker, and the others join through its guard. Every test that starts a cluster of processes takes part,
 * unless it is listed here with a reason.
 */
import { readFileSync } from "node:fs";
import { isListed } from "./test_suites.ts";

interface Exception {
  readonly reason: string;
  /** Named as in test_suites.ts. */
  readonly files?: readonly string[];
  /** The beginnings of the names of tests from `clusterTests` or `isolatedClusterTests`. */
  readonly tests?: readonly string[];
}

export const DEVICE_EXCEPTIONS: readonly Exception[] = [
  {
    reason: "The nodes run brokers, or the test issues its own invitations.",
    files: ["cluster/", "e2e/cluster_size", "e2e/json_output", "e2e/last_node"],
  },
  {
    reason: "A device cannot take the write lease, or serve a site.",
    files: [
      "e2e/deleted_directory",
      "e2e/lock",
      "e2e/lock_worker",
      "e2e/locked_migrations",
      "e2e/locked_restore",
      "e2e/maintenance",
      "e2e/proxy",
      "e2e/proxy_bodies",
      "e2e/restart",
      "e2e/slow_disk_migration",
    ],
    tests: ["`marmot run --once` runs a migration on one node", "a rewind undoes the writes of a killed lease holder"],
  },
  {
    reason: "A device cannot use a store, or restore the cluster.",
    files: [
      "e2e/disaster_recovery",
      "e2e/point_in_time_restore",
      "e2e/remote_stores",
      "e2e/restore_cluster",
      "e2e/s3",
      "e2e/snapshot",
      "e2e/snapshot_time",
      "property/restore_histories",
    ],
  },
  {
    reason: "The test runs a command or a migration on another node than the first, which only a full member may.",
    files: ["e2e/remedies"],
    tests: [
      "every node lists the same conflicts, and a row that lost",
      "--conflict-limit bounds the conflict log",
      "replicates a new table and a new column without failing",
      "on the other node",
    ],
  },
  {
    reason: "The test controls or reads the external nats-server, which has no gateway.",
    files: [
      "e2e/cluster_clone",
      "e2e/dashboard",
      "e2e/lost_stream",
      "e2e/monitoring",
      "e2e/outage",
      "e2e/slow_link",
      "e2e/status_check",
      "e2e/stream_recovery",
    ],
    tests: [
      "/readyz fails during a broker outage",
      "changes pending in a restored copy do not overwrite",
      "`marmot schema` reports differences",
      "clone fails if a stopped source has pending",
      "clone copies again if the source drops a column",
      "clone succeeds if only Marmot's internal schema",
      "--cleanup removes and lists Marmot's objects",
      "status reports shards, pending and parked changes",
    ],
  },
  {
    reason: "The test starts a further node with the first node's options, which now run a broker.",
    files: ["e2e/cloned_machine", "e2e/joining", "e2e/unfamiliar_file"],
    tests: ["rejects a plain copy of a running node's database", "--backfill publishes the first node's existing rows"],
  },
  {
    reason: "A node that has joined by invitation always downloads a missing database.",
    tests: ["downloads a missing database from the cluster unless --no-heal"],
  },
  {
    reason: "The only broker stops with the first node's last command, possibly before a device has read its row.",
    tests: ["--once publishes its command's writes through another process"],
  },
  {
    reason: "Only full members receive the result of a verification.",
    files: ["e2e/doctor"],
  },
  {
    reason: "The cluster has only one node.",
    files: ["e2e/clone"],
  },
];

export function runsWithDevices(file: string): boolean {
  const source = readFileSync(new URL(`../${file}`, import.meta.url), "utf8");
  const startsCluster = /([cC]lusterTests|startCluster)\b[^}]*} from "[^"]*processes\/cluster\.ts"/.test(source);
  return startsCluster && !DEVICE_EXCEPTIONS.some(({ files = [] }) => isListed(file, files));
}

export function isDeviceException(testName: string): boolean {
  return DEVICE_EXCEPTIONS.some(({ tests = [] }) => tests.some((start) => testName.startsWith(start)));
}
