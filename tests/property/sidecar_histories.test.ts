/** Compares simulated sidecars with one SQLite file. See docs/internals/testing.md#sidecars. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { runProgram } from "../harness/process.ts";
import { scriptCommand } from "../harness/runtime.ts";
import { FIRST_SEED, SCALE, sized } from "../harness/seeds.ts";

const SEEDS = sized(40, 100) * SCALE;
const TIMEOUT_MS = 400_000 * SCALE;

test("a committed value survives unless another write or a migration changes that same value", async () => {
  const options = ["--sidecar", "--seed", String(FIRST_SEED), "--seeds", String(SEEDS), "--jobs", "1"];
  const { code, stdout, stderr } = await runProgram([...scriptCommand("scripts/simulate.ts"), ...options], {
    timeoutMs: TIMEOUT_MS,
  });
  assert.equal(code, 0, `${stdout}${stderr}`);
  assert.match(stdout, /contradictions \d.*files restored \d.*kills \d.*migrations repeated \d.*resync copies \d/);
  assert.match(stdout, /brokers restored \d.*republications \d/);
  assert.match(stdout, /power cuts \d.*unsynced commits lost \d/);
});

// The mutant "sidecar deletes an image before its sync" shows that this seed still reaches that situation.
test("a power cut just after a received migration needs no resync", async () => {
  const command = [...scriptCommand("scripts/simulate.ts"), "--sidecar", "--seed", "1171007"];
  const { code, stdout, stderr } = await runProgram(command, { timeoutMs: TIMEOUT_MS });
  assert.equal(code, 0, `${stdout}${stderr}`);
  assert.match(stdout, /all invariants held/);
});
