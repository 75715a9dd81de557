/** `marmot status --check` and `--probe`. Monitors run them often, so they do not load the modules of the full status. */
import { EXIT } from "../../core/errors.ts";
import { checkHealth } from "../../state/health_check.ts";
import { confirmProbe, type Probe } from "../../state/probes.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";

/** Reports the result of a container probe or, without one, whether the node is replicating. */
export async function checkStatus({ dbPath, runtime: { clock } }: CommandContext, probe?: Probe): Promise<Report> {
  if (probe !== undefined) {
    const reason = await confirmProbe(probe, dbPath);
    const passed = reason === undefined;
    const exitCode = passed ? EXIT.ok : EXIT.failure;
    return { text: reason ?? `The ${probe} probe passed.`, json: { probe, passed, reason }, exitCode };
  }
  const { report, failure } = await checkHealth(dbPath, clock, new AbortController().signal);
  const alone = report.alone ? " It is alone: its cluster has 1 node." : "";
  if (failure === undefined) return { text: `${report.db} is replicating.${alone}`, json: report };
  return { text: failure, json: report, jsonWarning: `marmot: ${failure}`, exitCode: EXIT.failure };
}
