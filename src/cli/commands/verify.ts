/** `marmot verify`: requests a comparison of all nodes' tables from the local node and reports the result. */
import type { Broker } from "../../core/broker_interface.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../../core/errors.ts";
import { formatCount, joinLines, quoteShellWord, SHORT_ID_LENGTH } from "../../core/format.ts";
import { ProgressReporter } from "../../core/progress.ts";
import { retryBroker } from "../../core/retry.ts";
import { completeCommands } from "../../core/suggested_commands.ts";
import { buildFindings, describeOrphans } from "../../doctor/findings.ts";
import { formatFinding } from "../../doctor/format.ts";
import { findDatabase, isRunning, type NodePlace } from "../../state/data_directory.ts";
import { listNodes } from "../../cluster/node_directory.ts";
import { readStatus } from "../../state/status.ts";
import { type DifferingRow, readVerifyFile, type VerifyReport } from "../../state/verify_report.ts";
import { requestVerify, type VerifyRequest } from "../../node/verify_scheduler.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import { findNodeByName, withBroker } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import { VerifyProgress } from "./verify_progress.ts";
import type { Report } from "./output.ts";

const POLL_INTERVAL_MS = 100;
/** The request is repeated at this interval, because a node that was disconnected may have missed it. */
const RESEND_INTERVAL_MS = 2_000;
/** How long the node has to accept the request. */
const ACCEPT_TIMEOUT_MS = 30_000;
/** How long to retry brokers that are electing a leader, as they do after a restart. */
const ELECTION_TIMEOUT_MS = 10_000;
const MAX_LISTED_ROWS = 20;
const CLAIMED_ADVICE = ", although it is running or has only just ended. Check its log, and try again.";

interface VerifyOptions {
  readonly table: string | undefined;
  /** The node whose rows replace differing rows on all other nodes. */
  readonly from: string | undefined;
}

/**
 * Requests a verification and waits for its report.
 * @throws MarmotError if the request cannot be made or the verification does not finish
 */
export async function verify(
  context: CommandContext,
  { table, from }: VerifyOptions,
): Promise<Report> {
  const { runtime, signal } = context;
  const place = findDatabase(context.dbPath, false);
  return await withBroker(context, async (broker) => {
    const { node, running } = await readStatus(place.dbPath);
    if (!running || node === undefined) {
      throw new MarmotError(
        `Cannot compare tables: Marmot is not running on ${place.dbPath}. Start it first.`,
        EXIT.usage,
      );
    }
    const sourceNode = from === undefined ? undefined : findNodeByName(
      from,
      await retryElection(context, () => listNodes(broker, runtime, signal)),
      `repair from ${from}`,
    );
    const request = { id: bytesToHex(runtime.random.bytes(8)), node, table, from: sourceNode?.id };
    try {
      const report = await waitForReport(context, broker, place, request);
      const exitCode = report.isEqual ? EXIT.ok : EXIT.failure;
      const claims = await Promise.all(report.silent.map((id) => broker.registry.isLeased?.(id)));
      const claimed = report.silent.filter((_, index) => claims[index]);
      return {
        text: formatReport(report, context.dbPath, table, context.site.named === undefined, claimed),
        json: report,
        exitCode,
      };
    } finally {
      await withdrawRequest(context, broker);
    }
  }, isRunning(place) ? ELECTION_TIMEOUT_MS : 0);
}

function retryElection<T>({ runtime, signal }: CommandContext, request: () => Promise<T>): Promise<T> {
  return retryBroker(request, runtime.clock, signal, ELECTION_TIMEOUT_MS);
}

/** The request soon expires by itself, so an outage must not replace the verification's result. */
async function withdrawRequest({ runtime: { log } }: CommandContext, { registry }: Broker): Promise<void> {
  try {
    await requestVerify(registry, undefined);
  } catch (error) {
    if (!(error instanceof BrokerUnreachableError)) throw error;
    log.warn("cannot withdraw the request, so the node finishes any comparison it has begun", {
      reason: error.message,
    });
  }
}

/** Sends the request until the node accepts it, then polls the node's report file until the verification finishes. */
async function waitForReport(
  context: CommandContext,
  { registry }: Broker,
  place: NodePlace,
  request: Omit<VerifyRequest, "time">,
): Promise<VerifyReport> {
  const { runtime, runtime: { clock }, signal } = context;
  await using progress = new VerifyProgress(context, request.table);
  let partial: VerifyReport | undefined;
  using _reporter = new ProgressReporter(runtime, () => progress.read(partial));
  const verifyError = (reason: string) => new MarmotError(`Cannot compare all tables: ${reason}.`, EXIT.failure);
  const start = clock.now();
  let [requestedAt, livenessCheckedAt] = [-Infinity, start];
  for (;;) {
    const now = clock.now();
    const { asked } = readVerifyFile(place);
    const report = asked?.request === request.id ? asked.report : undefined;
    if (report === undefined) {
      if (now - start > ACCEPT_TIMEOUT_MS) {
        throw verifyError("the local node is not responding. Check that it can reach its broker");
      }
      if (now - requestedAt > RESEND_INTERVAL_MS) {
        await retryElection(context, () => requestVerify(registry, request));
        requestedAt = now;
      }
    } else if (report.failure !== null) throw verifyError(report.failure);
    else if (report.finished !== null) return report;
    partial = report;
    if (now - livenessCheckedAt > RESEND_INTERVAL_MS) {
      if (!isRunning(place)) throw verifyError("the local node has stopped");
      livenessCheckedAt = now;
    }
    await clock.sleep(POLL_INTERVAL_MS, signal);
  }
}

/**
 * Formats the report as text.
 * @param dbPath The database path to use in suggested commands.
 * @param onlyTable The value of --table. The suggested repair keeps it, or it would change rows that were not listed.
 * @param claimed The silent nodes whose ID a process still claims. They must not be forgotten.
 */
export function formatReport(
  report: VerifyReport,
  dbPath: string,
  onlyTable: string | undefined,
  isMain = true,
  claimed: readonly string[] = [],
): string {
  const { nodes, silent, differing, differences, rows, tables, unfinished, published, skipped, settled } = report;
  const names = new Map(nodes.map(({ id, name }) => [id, name]));
  const getNodeName = (id: string) => names.get(id) ?? id;
  const respondingCount = nodes.length - silent.length;
  const lines = differing.slice(0, MAX_LISTED_ROWS).map((row) => formatDifferingRow(row, getNodeName));
  if (differences > MAX_LISTED_ROWS) {
    lines.push(`… and ${differences - MAX_LISTED_ROWS} more; --json lists up to 1,000`);
  }
  for (const table of unfinished) lines.push(`${table}: too many rows differ; the rest of the table was not compared`);
  for (const { table, node, reason } of skipped) {
    lines.push(`${table} was not compared on ${getNodeName(node)}: ${reason}`);
  }
  const { notCompared = [] } = report;
  const listed = new Set([...unfinished, ...skipped.map(({ table }) => table)].map(fold));
  for (const { table, reason } of notCompared) {
    if (!listed.has(fold(table))) lines.push(`${table} was not compared: ${completeCommands(reason, { dbPath })}`);
  }
  for (const node of silent) {
    const advice = claimed.includes(node) ? CLAIMED_ADVICE : isMain ? suggestForget(node, dbPath) : "";
    lines.push(`${getNodeName(node)} did not respond${advice}`);
  }
  if (published > 0) lines.push(`Published ${formatCount(published, "row")} from the source node to all nodes.`);
  for (const { table, node } of settled) {
    lines.push(
      `${table}: only ${
        getNodeName(node)
      } has different rows. They were written without triggers or corrupted on its disk.`,
    );
  }
  const compared = `${formatCount(rows, "row")} of ${formatCount(tables, "table")} on ${
    formatCount(respondingCount, "node")
  }`;
  const verb = differences === 1 ? "differs" : "differ";
  const found = differences === 0 ? "no difference" : `${formatCount(differences, "row")} ${verb}`;
  lines.push(
    respondingCount < 2 ? "Nothing was compared: no other node responded." : `Compared ${compared}: ${found}.`,
  );
  if (respondingCount >= 2 && notCompared.length > 0) {
    lines.push(`Not compared: ${formatCount(notCompared.length, "table")}, listed above.`);
  }
  if (differences > 0) {
    const scope = onlyTable === undefined ? "" : ` --table ${quoteShellWord(onlyTable)}`;
    lines.push(
      "Marmot cannot determine which node is correct. To copy one node's rows to all nodes and delete those that it " +
        "lacks, run: " +
        `marmot verify --db-path ${quoteShellWord(dbPath)}${scope} --repair --from NODE`,
    );
  }
  return joinLines([...lines, ...formatOrphans(report, dbPath)]);
}

function formatOrphans({ orphans = [], orphansSkipped }: VerifyReport, dbPath: string): string[] {
  if (orphansSkipped !== undefined) return [`Foreign keys were not checked: ${orphansSkipped}.`];
  const { findings } = buildFindings({ orphaned_rows: orphans.map(describeOrphans) }, dbPath);
  return findings.flatMap((finding) => ["", ...formatFinding(finding)]);
}

/** @param dbPath the main database, whose command covers the whole site */
function suggestForget(node: string, dbPath: string): string {
  return `. If it is permanently lost, run: marmot forget --db-path ${quoteShellWord(dbPath)} ${
    node.slice(0, SHORT_ID_LENGTH)
  }`;
}

/** Formats a differing row, grouping the nodes that have the same version of it. */
function formatDifferingRow({ table, key, nodes }: DifferingRow, getNodeName: (id: string) => string): string {
  const groups = Map.groupBy(Object.entries(nodes), ([, row]) => row);
  const versions = [...groups].map(([row, nodes]) => {
    const names = nodes.map(([id]) => getNodeName(id)).join(", ");
    return row === "missing" ? `missing on ${names}` : `row ${row.slice(0, 8)} on ${names}`;
  });
  return `${table} ${JSON.stringify(key)}: ${versions.join("; ")}`;
}
