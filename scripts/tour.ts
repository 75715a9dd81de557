/**
 * Runs the tour of everyday tasks with an executable on this machine, first as a full member and then as a device.
 *
 *     deno task test:tour EXECUTABLE [STEP...]
 */
import { resolve } from "node:path";
import process from "node:process";
import type { Platform } from "../tests/harness/platforms/machine.ts";
import { runTour } from "../tests/harness/platforms/tour.ts";
import { scriptCommand } from "../tests/harness/runner/runtime.ts";

const [executable, ...steps] = process.argv.slice(2);
if (executable === undefined) {
  console.error("Usage: deno task test:tour EXECUTABLE [STEP...]");
  process.exit(2);
}
const platform: Platform = {
  launcher: [],
  marmot: [resolve(executable)],
  application: scriptCommand("tests/harness/platforms/application.ts"),
  ...(process.platform === "win32" ? { scanner: scriptCommand("tests/harness/platforms/scanner.ts") } : {}),
};
const plan = { server: platform, node: platform, isEmulated: false, steps: steps.length > 0 ? steps : undefined };
for (const role of ["member", "device"] as const) {
  console.log(`The tour of a ${role}:`);
  if (!await runTour({ ...plan, role })) process.exit(1);
}
