/** `deno task demo`, up to the Ctrl-C of somebody who has seen enough. What it shows after that is tried by tests/cluster/. */
import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { test } from "node:test";
import { runProgram, startProgram } from "../harness/process.ts";
import { natsServerProgram } from "../harness/nats.ts";
import { scriptCommand } from "../harness/runtime.ts";
import { tempFolder } from "../harness/tmp.ts";

const INTERRUPTED = 130;
const JOINED_MS = 120_000;

test("the demo joins nodes, and leaves nothing behind when it is interrupted", async () => {
  await using folder = await tempFolder();
  const env = { TMPDIR: folder.path, MARMOT_NATS_SERVER: await natsServerProgram() };
  // a script of the project is not told what only the Marmots of tests must not know
  const command = ["env", ...Object.entries(env).map((pair) => pair.join("=")), ...scriptCommand("scripts/demo.ts")];
  await using demo = await startProgram(command);
  await demo.waitFor("Node 2 has joined", { timeoutMs: JOINED_MS });
  demo.signal("SIGINT");
  assert.deepEqual(await demo.exited, { code: INTERRUPTED, signal: null }, demo.output);
  assert.deepEqual(readdirSync(folder.path), []);
  const left = await runProgram(["pgrep", "-fa", `${folder.path}/marmot`]);
  assert.equal(left.stdout, "");
});
