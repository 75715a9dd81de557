/**
 * Every seed whose history ever broke a promise, what it showed, and the test that holds that. What is drawn has grown
 * since, so that most of them give another history now than the one that failed: those other tests, of `simulation` the
 * rules that are broken there, keep it mended.
 */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { test } from "node:test";
import { runProgram } from "../harness/process.ts";
import { PROJECT, RUNTIME, scriptCommand } from "../harness/runtime.ts";

const LIMIT_MS = 120_000;

const FAILED: readonly [seed: number, showed: string, heldBy: string][] = [
  [60, "rows of a renamed table in another stream", "unit/migrations"],
  [110, "a new column laid over what others said of it", "unit/migrations"],
  [248, "a new column laid over what others said of it", "unit/migrations"],
  [498, "a clone that was copied once more, from half of a batch: the simulation's fault", "property/simulation"],
  [624, "a clone that was copied once more, from half of a batch: the simulation's fault", "property/simulation"],
  [992, "a start that a lock ended", "property/simulation"],
  [1499, "a lease that outlived its process", "property/simulation"],
  [1776, "rows without what a column's DEFAULT had been", "unit/migration_planner"],
  [4945, "a row that two nodes had made alike without triggers: the simulation's fault", "property/simulation"],
  [5069, "rows pending under a name from before a rename", "unit/migrations"],
  [5372, "a text that a lock cut off", "unit/entry_reader"],
  [5509, "a table parked for validation beside a trigger that fires itself", "unit/trigger_policy"],
  [5968, "a row that was still to be mended: the simulation's fault", "property/simulation"],
  [8157, "answers about a table that was gone for a moment", "unit/table_placement"],
  [8352, "a file that was replaced while a start waited", "unit/file_replaced"],
  [9061, "an older copy from before a rename: a limit that docs/guides/migrations.md names", "e2e/docs"],
  [11328, "tables compared in a file that was closed: the simulation's fault", "property/simulation"],
  [12660, "rows written at the end that were not taken down: the simulation's fault", "property/simulation"],
  [13020, "half of a batch whose end was lost: the simulation's fault", "property/simulation"],
  [13782, "a clone with rows that no trigger saw: the simulation's fault", "property/simulation"],
  [14536, "a comparison that a lock ended", "property/simulation"],
  [15229, "a DEFAULT under another type", "unit/types"],
  [17550, "the parts of a transaction in another order: the simulation's fault", "property/simulation"],
  [20547, "files of killed processes that stayed open: the simulation's fault", "property/simulation"],
  [20549, "files of killed processes that stayed open: the simulation's fault", "property/simulation"],
  [21717, "the parts of a transaction in another order: the simulation's fault", "property/simulation"],
  [22481, "the parts of a transaction in another order: the simulation's fault", "property/simulation"],
  [24742, "a node that was starting again and took itself for ready: the simulation's fault", "property/simulation"],
  [25624, "a node that was never told to send its rows", "unit/verify"],
  [44855, "a question about a table under a name that a node did not have yet", "unit/capture_gaps_three_nodes"],
  [46353, "a restore that waited for the rest of another node's transaction", "unit/cluster_restore"],
  [46395, "a question about a table under a name that a node did not have yet", "unit/capture_gaps_three_nodes"],
  [46400, "a row deleted while an application held the lock: the simulation's fault", "property/simulation"],
  [47456, "a copy that said of rows which no trigger saw that all nodes have them", "unit/capture_gaps_three_nodes"],
  [57081, "a clone of a file whose schema changed meanwhile", "e2e/lifecycle"],
  [70461, "a node that ended for an old marker", "unit/publish"],
  [71808, "a node that compared twice at a time: the simulation's fault", "property/simulation"],
  [73427, "a value under the type of a column that had not migrated", "unit/types"],
  [80457, "a row brought back that the index of pending entries did not know after a rollback", "property/simulation"],
  [400022, "a schema taken up in part where a lock was in the way", "property/simulation"],
  [700376, "a comparison that ended when its table was dropped while it waited for a lock", "property/simulation"],
  [704168, "tables compared by a node that was ending: the simulation's fault", "property/simulation"],
  [23767745, "a commit forgotten at a lock", "unit/capture_locked"],
  [30000508, "a clone with rows of messages that its stream lost", "unit/lost_tail"],
  [49094048, "a copy with its original's lease: the simulation's fault", "property/simulation"],
  [130259790, "a file that was closed twice", "property/simulation"],
  [591243768, "a difference that a silent node hid; faults after the last: the simulation's fault", "unit/verify"],
];

/** A history is the same on both runtimes: every fifth is enough on Deno, which takes longer. */
const tried = FAILED.filter((_, place) => RUNTIME === "bun" || place % 5 === 0);

for (const [seed, showed, heldBy] of tried) {
  test(`seed ${seed} showed: ${showed}`, async () => {
    assert.ok(existsSync(`${PROJECT}tests/${heldBy}.test.ts`), heldBy);
    const command = [...scriptCommand("scripts/simulate.ts"), "--seed", `${seed}`];
    const { code, stdout, stderr } = await runProgram(command, { timeoutMs: LIMIT_MS });
    assert.equal(code, 0, `${stdout}${stderr}`);
    assert.match(stdout, new RegExp(`^seed ${seed}: \\d+ actions, all invariants held`));
  });
}
