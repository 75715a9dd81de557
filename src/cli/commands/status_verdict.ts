/** Sums up the status of a node in the sentence with which `marmot status` begins. */
import { formatCount } from "../../core/format.ts";
import { sum } from "../../core/numbers.ts";
import { isBrokerOutage } from "../../core/problems.ts";
import type { ExaminedStatus } from "../../doctor/examine.ts";
import { formatFault } from "../../state/faults.ts";
import { findFailure } from "../../state/health_check.ts";
import { countUnapplied } from "../../state/status.ts";

/** @param reports one for each database of the site */
export function formatVerdict(reports: readonly ExaminedStatus[]): string {
  const faults = reports.flatMap(({ faults = [] }) => faults);
  const pending = sum(reports.flatMap(({ pending }) => pending.map(({ entries }) => entries)));
  const unpublished = `${formatCount(pending, "change")} to publish`;
  const isOffline = reports.some(({ mayBeOffline, problems = [] }) => mayBeOffline && problems.some(isBrokerOutage));
  if (isOffline && faults.length === 0) return `Offline: this device has ${unpublished} when it reconnects.`;

  const [failure] = reports.flatMap((report) => findFailure(report) ?? []);
  if (failure !== undefined) return `Not healthy: ${failure.reason}`;
  const fault = faults.find(({ severity }) => severity === "error") ?? faults[0];
  if (fault !== undefined) return `Replicating, with a problem: ${formatFault(fault)}`;
  const error = reports.flatMap(({ doctor }) => doctor?.findings ?? []).find(({ severity }) => severity === "error");
  if (error !== undefined) return `Replicating, with a problem: ${error.title}`;
  if (reports[0]!.alone) return "Running, but the cluster has no other node yet.";

  const unapplied = sum(reports.map(countUnapplied));
  const work = [
    ...unapplied > 0 ? [`${formatCount(unapplied, "message")} to apply`] : [],
    ...pending > 0 ? [unpublished] : [],
  ];
  return work.length === 0 ? "Replicating, and up to date." : `Replicating, with ${work.join(" and ")}.`;
}
