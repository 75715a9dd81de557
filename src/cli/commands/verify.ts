/** `marmot verify`: requests a comparison of all nodes' tables from the local node and reports the result. */
import type { Broker } from "../../core/broker_interface.ts";
import { EXIT, type ExitCode, MarmotError } from "../../core/errors.ts";
import { findDatabase, isRunning, type NodePlace } from "../../state/data_directory.ts";
import { listNodes } from "../../cluster/node_directory.ts";
import { readStatus } from "../../state/status.ts";
import { type DifferingRow, readVerified, type VerifyReport } from "../../state/verify_report.ts";
import { requestVerify, type VerifyRequest } from "../../node/verify_scheduler.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { hex } from "../../wire/bytes.ts";
import { type Asking, nodeCalled, SHOWN_ID, withBroker } from "./nodes.ts";
import type { VerifyOptions } from "../args/verify.ts";

const LOOK_MS = 100;
/** The request is repeated at this interval, because a node that was disconnected may have missed it. */
const ASK_AGAIN_MS = 2_000;
/** How long the node has to accept the request. */
const TAKEN_UP_MS = 30_000;
const PROGRESS_MS = 2_000;
const SHOWN = 20;

/**
 * Requests a verification and waits for its report.
 * @param reportProgress Called periodically with a progress message.
 * @throws MarmotError if the request cannot be made or the verification does not finish
 */
export async function verify(
  asking: Asking,
  { table, from }: VerifyOptions,
  tell: (line: string) => void,
): Promise<VerifyReport> {
  const { runtime, signal } = asking;
  const place = findDatabase(asking.dbPath, false);
  return await withBroker(asking, async (broker) => {
    const { node, running } = await readStatus(place.dbPath);
    if (!running || node === undefined) {
      throw new MarmotError(
        `Cannot compare tables: Marmot is not running on ${place.dbPath}. Start it first.`,
        EXIT.usage,
      );
    }
    const deciding = from === undefined
      ? undefined
      : nodeCalled(from, await listNodes(broker, runtime, signal), `repair from ${from}`);
    const request = { id: hex(runtime.random.bytes(8)), node, table, from: deciding?.id };
    try {
      return await follow(asking, broker, place, request, tell);
    } finally {
      await requestVerify(broker.registry, undefined);
    }
  });
}

/** Sends the request until the node accepts it, then polls the node's report file until the verification finishes. */
async function follow(
  { runtime: { clock }, signal }: Asking,
  { registry }: Broker,
  place: NodePlace,
  request: Omit<VerifyRequest, "time">,
  tell: (line: string) => void,
): Promise<VerifyReport> {
  const cannot = (reason: string) => new MarmotError(`Cannot compare all tables: ${reason}.`, EXIT.failure);
  const start = clock.now();
  let [askedAt, toldAt, lookedAt] = [-Infinity, start, start];
  for (;;) {
    const now = clock.now();
    const { asked } = readVerified(place);
    const report = asked?.request === request.id ? asked.report : undefined;
    if (report === undefined) {
      if (now - start > TAKEN_UP_MS) {
        throw cannot("the local node is not responding. Check that it can reach its broker");
      }
      if (now - askedAt > ASK_AGAIN_MS) {
        await requestVerify(registry, request);
        askedAt = now;
      }
    } else if (report.failure !== null) throw cannot(report.failure);
    else if (report.finished !== null) return report;
    else if (now - toldAt > PROGRESS_MS) {
      tell(`comparing ${report.table ?? "tables"}: ${count(report.rows, "row")} so far`);
      toldAt = now;
    }
    if (now - lookedAt > ASK_AGAIN_MS) {
      if (!isRunning(place)) throw cannot("the local node has stopped");
      lookedAt = now;
    }
    await clock.sleep(LOOK_MS, signal);
  }
}

export function exitCodeOf(report: VerifyReport): ExitCode {
  return report.isEqual ? EXIT.ok : EXIT.failure;
}

/**
 * Formats the report as text.
 * @param dbPath The database path to use in suggested commands.
 */
export function formatReport(report: VerifyReport, dbPath: string): string {
  const { nodes, silent, differing, differences, rows, tables, unfinished, published, skipped, settled } = report;
  const names = new Map(nodes.map(({ id, name }) => [id, name]));
  const nameOf = (id: string) => names.get(id) ?? id;
  const answered = nodes.length - silent.length;
  const lines = differing.slice(0, SHOWN).map((row) => lineOf(row, nameOf));
  if (differences > SHOWN) lines.push(`… and ${differences - SHOWN} more; --json lists up to 1,000`);
  for (const table of unfinished) lines.push(`${table}: too many rows differ; the rest of the table was not compared`);
  for (const { table, node, reason } of skipped) lines.push(`${table} was not compared on ${nameOf(node)}: ${reason}`);
  const { notCompared = [] } = report;
  const listed = new Set([...unfinished, ...skipped.map(({ table }) => table)].map(fold));
  for (const { table, reason } of notCompared) {
    if (!listed.has(fold(table))) lines.push(`${table} was not compared: ${reason}`);
  }
  for (const node of silent) lines.push(`${nameOf(node)} did not respond${adviceOn(node, nameOf(node), dbPath)}`);
  if (published > 0) lines.push(`Published ${count(published, "row")} from the source node to all nodes.`);
  for (const { table, node } of settled) {
    lines.push(
      `${table}: only ${nameOf(node)} has different rows. They were written without triggers or corrupted on its disk.`,
    );
  }
  const compared = `${count(rows, "row")} of ${count(tables, "table")} on ${count(answered, "node")}`;
  const found = differences === 0 ? "no difference" : `${count(differences, "row")} differ`;
  lines.push(answered < 2 ? "Nothing was compared: no other node responded." : `Compared ${compared}: ${found}.`);
  if (answered >= 2 && notCompared.length > 0) {
    lines.push(`Not compared: ${count(notCompared.length, "table")}, listed above.`);
  }
  if (differences > 0) {
    lines.push(
      "Marmot cannot determine which node is correct. To copy one node's rows to all nodes, run: " +
        `marmot verify --db-path ${dbPath} --repair --from NODE`,
    );
  }
  return lines.join("\n");
}

/**
 * Suggests `marmot forget`, except for a version 0.1 node, which is named by its ID and is not in the node directory.
 */
function adviceOn(node: string, name: string, dbPath: string): string {
  if (name.startsWith(node)) return "";
  return `. If it is permanently lost, run: marmot forget --db-path ${dbPath} ${node.slice(0, SHOWN_ID)}`;
}

/** Formats a differing row, grouping the nodes that have the same version of it. */
function lineOf({ table, key, nodes }: DifferingRow, nameOf: (id: string) => string): string {
  const groups = Map.groupBy(Object.entries(nodes), ([, row]) => row);
  const said = [...groups].map(([row, nodes]) => {
    const names = nodes.map(([id]) => nameOf(id)).join(", ");
    return row === "missing" ? `missing on ${names}` : `row ${row.slice(0, 8)} on ${names}`;
  });
  return `${table} ${JSON.stringify(key)}: ${said.join("; ")}`;
}

function count(number: number, of: string): string {
  return `${number.toLocaleString("en")} ${of}${number === 1 ? "" : "s"}`;
}
