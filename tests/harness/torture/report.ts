/** Formats the result of a torture run as a text table. */
import type { TortureResult } from "./run.ts";

export function formatTortureResult(result: TortureResult): string {
  const { faults, violations } = result;
  const rows: [string, string | number][] = [
    ["seed", result.seed],
    ["seconds of faults", result.seconds],
    ["nodes", result.nodes.join(", ")],
    ["shards", result.shards],
    ...describeWorkload(result),
    ...labelCounts("migrations", result.migrations ?? {}),
    ...Object.entries(faults).sort(),
    ["keys compared on each node", result.keys],
    ["time to converge (ms)", result.convergedMs],
    ["committed rows lost", result.lost],
    ["rows with a wrong value", result.differences],
    ["violations", violations.length],
  ];
  const width = Math.max(...rows.map(([name]) => name.length));
  const table = rows.map(([name, value]) => `${name.padEnd(width)}  ${value}`);
  const kept = result.kept === undefined ? [] : [`databases, journals and logs: ${result.kept}`];
  return [...table, ...violations.map((text) => `VIOLATION ${text}`), ...kept].join("\n");
}

function labelCounts(subject: string, counts: Readonly<Record<string, number>>): [string, number][] {
  return Object.entries(counts).map(([outcome, count]) => [`${subject} ${outcome}`, count]);
}

function describeWorkload(result: TortureResult): [string, number][] {
  if (result.requests) return labelCounts("requests", result.requests);
  return [
    ["transactions committed", result.commits],
    ["rows written", result.rows],
    ["transactions rolled back", result.rolledBack],
    ["writers killed before COMMIT", result.interrupted],
    ["commits with unknown outcome", result.unanswered],
    ["commits at risk from a restore", result.lapsed],
    ["writes failed on a full disk", result.writesWithoutRoom],
    ["invariant checks by readers", result.reads],
  ];
}
