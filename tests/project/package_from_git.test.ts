/** Installs the package from the repository, which compiles it during the installation. */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { assertLibraryRunsCluster } from "../harness/applications/library_cluster.ts";
import { natsServerProgram } from "../harness/servers/nats.ts";
import { runProgram } from "../harness/runner/process.ts";
import { PROJECT } from "../harness/runner/runtime.ts";
import { tempFolder } from "../harness/runner/tmp.ts";
import { createEnvironment, INSTALL_TIMEOUT_MS, listToolchains } from "../harness/runner/toolchains.ts";

test("the package installs from a Git URL, compiled by npm and as source by Bun, and runs a cluster", async () => {
  const [toolchain] = await listToolchains();
  const { install, marmot } = toolchain!;
  await using project = await tempFolder();
  await writeFile(project.file("package.json"), `{ "type": "module" }`);
  const options = { cwd: project.path, env: createEnvironment(toolchain!, project), timeoutMs: INSTALL_TIMEOUT_MS };
  // This installs the last commit, not the working tree.
  const installed = await runProgram([...install, `git+${pathToFileURL(PROJECT).href.replace(/\/$/, "")}`], options);
  assert.equal(installed.code, 0, installed.stderr);
  const { stdout, stderr } = await runProgram([...marmot, "version"], options);
  assert.match(stdout, /^marmot \d/, stderr);
  await assertLibraryRunsCluster({ ...toolchain!, ...options, natsServer: await natsServerProgram() });
});
