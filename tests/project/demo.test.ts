/**
 * Runs `deno task demo` until a node has joined, then interrupts it. tests/cluster/ covers the demo's later scenarios.
 */
import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { test } from "node:test";
import { runProgram, startProgram } from "../harness/process.ts";
import { natsServerProgram } from "../harness/nats.ts";
import { scriptCommand } from "../harness/runtime.ts";
import { tempFolder } from "../harness/tmp.ts";

const SIGINT_EXIT_CODE = 130;
const JOIN_TIMEOUT_MS = 120_000;

test("the demo joins a node, and leaves no files or processes behind when interrupted", async () => {
  await using folder = await tempFolder();
  const env = { TMPDIR: folder.path, MARMOT_NATS_SERVER: await natsServerProgram() };
  // Pass the variables through `env`, because the harness removes MARMOT_* variables from a child's environment.
  const command = ["env", ...Object.entries(env).map((pair) => pair.join("=")), ...scriptCommand("scripts/demo.ts")];
  await using demo = await startProgram(command);
  await demo.waitFor("Node 2 has joined", { timeoutMs: JOIN_TIMEOUT_MS });
  demo.signal("SIGINT");
  assert.deepEqual(await demo.exited, { code: SIGINT_EXIT_CODE, signal: null }, demo.output);
  assert.deepEqual(readdirSync(folder.path), []);
  const leftovers = await runProgram(["pgrep", "-fa", `${folder.path}/marmot`]);
  assert.equal(leftovers.stdout, "");
});
