/** Tests the effects of control signals on the runtime. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { runProgram } from "../../harness/runner/process.ts";
import { scriptCommand } from "../../harness/runner/runtime.ts";

for (const name of ["ignoreControlSignals", "onControlSignal"]) {
  test(`SIGUSR1 leaves no debugger open after ${name}`, async () => {
    const { stdout, stderr } = await runProgram([...scriptCommand("tests/harness/applications/signaled.ts"), name]);
    assert.equal(stdout, "closed\n", stderr);
  });
}
