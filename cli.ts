#!/usr/bin/env -S deno run --allow-all
/** The command-line entry point: parses the arguments, runs one command, prints its report and exits. */
import process from "node:process";
import { clearScreen, printError, printReport } from "./src/cli/commands/output.ts";
import { COMMANDS } from "./src/cli/command_table.ts";
import { formatOverview } from "./src/cli/help.ts";
import { parseArguments } from "./src/cli/parse.ts";
import { EXIT, MarmotError } from "./src/core/errors.ts";
import { guardClearedTimers } from "./src/runtime/cleared_timers.ts";
import { toPermissionError } from "./src/runtime/permissions.ts";
import { rememberWorkingDirectory } from "./src/runtime/working_directory.ts";

async function main(): Promise<number> {
  guardClearedTimers();
  if (process.argv.length === 2 && !process.env.MARMOT_DB_PATH && !process.env.MARMOT_CONFIG) {
    // The usage error still follows, so that a service without its configuration fails.
    printReport({ text: formatOverview(COMMANDS), json: {} }, false);
  }
  const { run, request, flags, json, warnings } = parseArguments(process.argv.slice(2), process.env);
  for (const warning of warnings) printError(warning);
  rememberWorkingDirectory();
  if (process.pid === 1) (await import("./src/runtime/orphan_reaper.ts")).startOrphanReaper();
  const result = await run(request, flags).catch(async (error) => {
    throw await (await import("./src/cli/commands/context.ts")).completeCommandError(error, flags);
  });
  if (!(Symbol.asyncIterator in result)) {
    printReport(result, json);
    return result.exitCode ?? EXIT.ok;
  }
  for await (const report of result) {
    clearScreen();
    printReport(report, json);
  }
  return EXIT.ok;
}

try {
  process.exit(await main());
} catch (error) {
  const explained = toPermissionError(error) ?? error;
  if (explained instanceof MarmotError) {
    printError(explained.message);
    process.exit(explained.exitCode);
  }
  printError(`unexpected failure: ${error instanceof Error ? error.stack ?? error.message : error}`);
  process.exit(EXIT.failure);
}
