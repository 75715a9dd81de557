/** Keeps a command that makes or tests a backup from passing over the uploads that are not stored yet. */
import { MarmotError } from "../../core/errors.ts";
import { selectStarted } from "../../state/site_file.ts";
import { waitForFiles } from "../../state/wait_for_files.ts";
import type { CommandContext } from "../commands/context.ts";
import type { Report } from "../commands/output.ts";
import { forWholeSite } from "../commands/whole_site.ts";

const STALL_TIMEOUT_MS = 60_000;

/** If the uploads make no progress, the command runs and then fails, because a partial backup is better than none. */
export async function forSiteWithUploads(
  context: CommandContext,
  run: (context: CommandContext) => Promise<Report>,
): Promise<Report> {
  const { runtime: { clock, log }, signal } = context;
  try {
    for (const { dbPath } of selectStarted(context.site)) {
      await waitForFiles(dbPath, { clock, log, signal, timeoutMs: STALL_TIMEOUT_MS, extendsOnProgress: true });
    }
  } catch (error) {
    if (!(error instanceof MarmotError) || signal.aborted) throw error;
    const report = await forWholeSite(context, run);
    const problem = `The backup lacks some uploads. ${error.message}`;
    const jsonWarning = [report.jsonWarning ?? [], `marmot: ${problem}`].flat().join("\n");
    return { ...report, text: `${report.text}\n${problem}`, jsonWarning, exitCode: report.exitCode || error.exitCode };
  }
  return await forWholeSite(context, run);
}
