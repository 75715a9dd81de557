/**
 * Runs the tests of the executable on the same bundle under this Deno, without compiling it. That covers the pinned
 * Deno on machines that cannot download its runtime for executables. It needs Bash.
 *
 *     deno run --allow-all scripts/test_bundle.ts [--shard I/N] [--jobs N] [WORD…]
 *
 * A WORD selects those of the tests whose name contains it.
 */
import { spawnSync } from "node:child_process";
import { chmod, copyFile, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";
import { quoteShellWord } from "../src/core/format.ts";
import { DENO_RUN_FLAGS, loadAssets, stage } from "./build/compile.ts";
import { findTarget } from "./build/targets.ts";
import { pinnedNatsServer } from "./nats_server.ts";
import { BUNDLE_PROGRAM, EXECUTABLE_TESTS } from "./test_suites.ts";

/** Some tests run Marmot as another user. */
const PUBLIC_MODE = 0o755;

/** Writes a script that starts the bundle as the executable would, and returns its path. */
async function writeProgram(folder: string): Promise<string> {
  const [deno, staging, program] = [join(folder, "deno"), join(folder, "bundle"), join(folder, BUNDLE_PROGRAM)];
  const natsServer = await pinnedNatsServer(findTarget(undefined), console.log);
  const bundle = await stage("deno", await loadAssets(natsServer), staging);
  await copyFile(process.execPath, deno);
  const command = [deno, "run", "--no-npm", ...DENO_RUN_FLAGS, bundle].map(quoteShellWord).join(" ");
  // An executable leaves nothing of Deno's in the user's cache.
  const variables = `DENO_DIR=${quoteShellWord(join(folder, "cache"))} DENO_NO_UPDATE_CHECK=1`;
  // Unlike dash, Bash passes on variables whose names are not identifiers.
  await writeFile(program, `#!/bin/bash\n${variables} exec ${command} "$@"\n`);
  for (const path of [folder, deno, program]) await chmod(path, PUBLIC_MODE);
  return program;
}

const { values, positionals } = parseArgs({
  allowPositionals: true,
  options: { shard: { type: "string" }, jobs: { type: "string" } },
});
const files = [...new Set(Object.values(EXECUTABLE_TESTS).flat())]
  .filter((name) => positionals.length === 0 || positionals.some((word) => name.includes(word)))
  .map((name) => `${name}.test.ts`);
if (files.length === 0) throw new Error(`No test of the executable matches: ${positionals.join(" ")}`);
process.chdir(fileURLToPath(new URL("..", import.meta.url)));
const folder = await mkdtemp(join(tmpdir(), "marmot-bundle-"));
try {
  const options = Object.entries({ ...values, program: await writeProgram(folder) })
    .map(([name, value]) => `--${name}=${value}`);
  const args = ["run", "--allow-all", "scripts/test.ts", ...options, ...files];
  process.exitCode = spawnSync(process.execPath, args, { stdio: "inherit" }).status ?? 1;
} finally {
  await rm(folder, { recursive: true });
}
