/** Tests how a command's processes are ended on a system without /proc, such as macOS. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { KILL_TREE_SCRIPT } from "../../../src/runtime/process_tree.ts";
import { runProgram, startProgram, WAIT_TIMEOUT_MS, WITHOUT_PROC, withTimeout } from "../../harness/runner/process.ts";
import { haveProgram } from "../../harness/runner/skip.ts";

test("without /proc, the watchdog kills the command's process group", async (context) => {
  if (!await haveProgram(context, [...WITHOUT_PROC, "true"])) return;
  await using command = await startProgram(["setsid", "sh", "-c", "sleep 1000 & echo started; wait"]);
  await command.waitFor("started");
  await runProgram([...WITHOUT_PROC, "sh", "-c", KILL_TREE_SCRIPT, "watchdog", `-${command.pid}`]);
  // The output closes only when the shell's child has ended too.
  const { signal } = await withTimeout(WAIT_TIMEOUT_MS, command.exited, () => "a process has survived");
  assert.equal(signal, "SIGKILL");
});
