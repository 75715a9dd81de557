/** Adjusts the findings to a node whose application writes under the write lease. */
import { findDatabase } from "../state/data_directory.ts";
import { readProxyReport } from "../state/proxy_report_file.ts";
import { readSite } from "../state/site_file.ts";
import { formatCommand, formatCount } from "../core/format.ts";
import type { StatusReport } from "../state/status.ts";
import type { Observations } from "./findings.ts";

/** The risks of writing on two nodes at once, which do not arise while writes take turns. */
const COVERED: Observations = { colliding_keys: [], contended_unique: [], counter_columns: [], duplicate_numbers: [] };
const LOCK_JOBS = "Run jobs that write with `marmot lock -- COMMAND`.";

/**
 * Returns observations that replace those of the schema check.
 * @param isConfigured whether the settings have --proxy, for a node that has not used it yet
 */
export function checkProxy({ running, proxy, lease }: StatusReport, isConfigured: boolean): Observations {
  const isExclusive = lease?.use === "exclusive";
  if (!isExclusive && proxy === undefined && !isConfigured) return {};
  const outside = lease?.writesOutside ?? 0;
  const routes = listWritingRules(proxy).map((rule) => ({ detail: formatRule(rule) }));
  return {
    ...COVERED,
    schema_cache: running ? proxy?.staleSchemaNodes?.map((detail) => ({ detail })) ?? [] : [],
    // Any insert can collide, so a single writer without the lease brings this risk back.
    ...outside === 0 && { colliding_ids: [] },
    // A worker under --with-lease holds the lease as a command.
    ...outside === 0 && lease?.use === "command" && { queue_tables: [] },
    ...isExclusive ? { application_ids: [], queue_tables: [] } : { writing_reads: routes },
    blocking_routes: (proxy?.blockingRoutes ?? []).map(({ rule, requests, waitSeconds }) => ({
      detail: `${rule}: ${formatCount(requests, "request")} kept other nodes waiting for ${waitSeconds.toFixed(1)} s`,
    })),
    unleased_writes: outside === 0 ? [] : [{ detail: `${formatCount(outside, "commit")} since the node started` }],
  };
}

/** Explains how to bring the remaining writes under the lease. Returns undefined if the node has no proxy. */
export function adviseTakingTurns({ proxy, lease }: StatusReport, isConfigured: boolean): string | undefined {
  if (lease?.use === "exclusive") return LOCK_JOBS;
  if (proxy === undefined && !isConfigured) return undefined;
  // A rule that was learned automatically did not cover the requests before it.
  const rules = new Set([...listWritingRules(proxy), ...proxy?.autoRoutes?.map(({ rule }) => rule) ?? []]);
  const reads = rules.size > 0
    ? `Give the write lease to the read requests that write: start every node with ${
      [...rules].map(formatRule).join(" ")
    }.`
    : `If read requests write, start every node with ${formatRule("GET /*")}, or with a narrower rule.`;
  return `${reads} ${LOCK_JOBS}`;
}

function listWritingRules(proxy: StatusReport["proxy"]): string[] {
  return [...new Set([...proxy?.writingRoutes.map(({ rule }) => rule) ?? [], ...proxy?.peerWritingRoutes ?? []])];
}

function formatRule(rule: string): string {
  return `--proxy-write "${rule}"`;
}

/** Lists the defaults of `marmot serve` that a running proxy lacks. WAL mode and virtual tables have their own findings. */
export function checkProxySettings(
  { db, proxy, lease, readOnly }: StatusReport,
  hasLocalSchema: boolean,
): Observations {
  if (proxy === undefined || readOnly) return {};
  const details = [
    hasLocalSchema && `a migration on one node stops the others: ${formatCommand("schema", db)} replicated`,
    proxy.forwarded === undefined && lease?.use !== "exclusive" &&
    "one slow request delays the writes on all nodes: --proxy-forward",
  ];
  return { proxy_settings: details.flatMap((detail) => detail ? { detail } : []) };
}

/** A site's proxy reports only to the main database. */
export function isBehindMainProxy({ db, running }: StatusReport): boolean {
  const { main, named } = readSite(db);
  return running && named !== undefined && readProxyReport(findDatabase(main, false)) !== undefined;
}
