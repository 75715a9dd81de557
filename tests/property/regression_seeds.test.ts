/**
 * Replays every seed that has ever failed. The generator has changed since, so most seeds now produce a different
 * history. Each entry therefore also names the test file that covers its defect. For "property/simulation", that is the
 * simulation itself and its mutants.
 */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { test } from "node:test";
import { type ProgramResult, runProgram } from "../harness/process.ts";
import { PROJECT, RUNTIME, scriptCommand } from "../harness/runtime.ts";

const TIMEOUT_MS = 500_000;

const REGRESSIONS: readonly [seed: number, defect: string, coveredBy: string][] = [
  [60, "rows of a renamed table moved to another stream", "unit/replication/capture/migrations"],
  [110, "a backfilled column overwrote remote changes", "unit/replication/capture/migrations"],
  [248, "a backfilled column overwrote remote changes", "unit/replication/capture/migrations"],
  [498, "simulation bug: clone retried during a partial batch", "property/simulation"],
  [624, "simulation bug: clone retried during a partial batch", "property/simulation"],
  [992, "startup failed on a lock", "property/simulation"],
  [1499, "a lease outlived its process", "property/simulation"],
  [1776, "rows lacked a column's earlier DEFAULT value", "unit/sqlite/migration_planner"],
  [4945, "simulation bug: identical uncaptured rows on two nodes", "property/simulation"],
  [5069, "rows pending under a table's old name", "unit/replication/capture/migrations"],
  [5372, "a lock truncated a text value", "unit/sqlite/entry_reader"],
  [5509, "a validation trigger with a recursive trigger parked a table", "unit/sqlite/trigger_policy"],
  [5968, "simulation bug: row checked before its repair", "property/simulation"],
  [8157, "repair responses for a briefly missing table", "unit/replication/stream/table_placement"],
  [8352, "file replaced while startup was waiting", "unit/node/file_replaced"],
  [9061, "rollback past a rename (documented limitation)", "e2e/docs"],
  [11328, "simulation bug: verification on a closed file", "property/simulation"],
  [12660, "simulation bug: final writes not recorded", "property/simulation"],
  [13020, "simulation bug: partial batch whose last part was lost", "property/simulation"],
  [13782, "simulation bug: clone with uncaptured rows", "property/simulation"],
  [14536, "verification failed on a lock", "property/simulation"],
  [15229, "DEFAULT value converted to another type", "unit/replication/types"],
  [17550, "simulation bug: reordered transaction parts", "property/simulation"],
  [20547, "simulation bug: killed processes leaked open files", "property/simulation"],
  [20549, "simulation bug: killed processes leaked open files", "property/simulation"],
  [21717, "simulation bug: reordered transaction parts", "property/simulation"],
  [22481, "simulation bug: reordered transaction parts", "property/simulation"],
  [24742, "simulation bug: restarting node treated as ready", "property/simulation"],
  [25624, "a node was never asked to send its rows", "unit/replication/repair/verify"],
  [44855, "repair request for a table name not yet known", "unit/replication/repair/capture_gaps_three_nodes"],
  [46353, "restore waited for an incomplete remote transaction", "unit/backup/cluster_restore"],
  [46395, "repair request for a table name not yet known", "unit/replication/repair/capture_gaps_three_nodes"],
  [46400, "simulation bug: row deleted while the application held the lock", "property/simulation"],
  [47456, "a copy treated uncaptured rows as replicated", "unit/replication/repair/capture_gaps_three_nodes"],
  [57081, "schema changed during a clone", "e2e/lifecycle"],
  [70461, "an old marker terminated a node", "unit/replication/stream/publish"],
  [71808, "simulation bug: concurrent verifications on one node", "property/simulation"],
  [73427, "value converted to an unmigrated column's type", "unit/replication/types"],
  [80457, "pending index missed a restored row after a rollback", "property/simulation"],
  [400022, "a lock left a schema partially loaded", "property/simulation"],
  [700376, "verification failed when its table was dropped during a lock wait", "property/simulation"],
  [704168, "simulation bug: verification on a stopping node", "property/simulation"],
  [23767745, "commit missed after a lock error", "unit/replication/capture/capture_locked"],
  [30000508, "clone contained rows from truncated messages", "unit/replication/repair/lost_tail"],
  [49094048, "simulation bug: a copy held its original's lease", "property/simulation"],
  [130259790, "file closed twice", "property/simulation"],
  [
    591243768,
    "unresponsive node hid a difference; simulation bug: faults continued after the end",
    "unit/replication/repair/verify",
  ],
  [787052257, "an earlier restore overrode one started on a lagging node", "unit/backup/cluster_restore"],
  [816196657, "a late --max value survived a cluster restore", "unit/backup/cluster_restore"],
  [
    816196899,
    "a remote value replaced a new column of a row that was logged again",
    "unit/replication/apply/column_merge",
  ],
  [838196313, "the correction of a late update overrode a cluster restore", "unit/backup/cluster_restore"],
  [840314249, "a --max patch for a late row overrode a cluster restore", "property/simulation"],
  [841601223, "simulation bug: a clone's surviving update counted as lost", "property/simulation"],
  [
    869942748,
    "a whole row without a new column superseded its repair",
    "unit/replication/repair/capture_gaps_three_nodes",
  ],
  [869943328, "simulation bug: verification while a node reopened its file", "property/simulation"],
  [1293295668, "a first start on a lossy link needed all shards to answer in a row", "property/simulation"],
  [1293989181, "a running node missed the return to a clone without its ID", "property/simulation"],
];

/** Histories are identical on both runtimes, so the slower Deno runs only every fifth seed. */
const selected = REGRESSIONS.filter((_, index) => RUNTIME === "bun" || index % 5 === 0);

/** All seeds run in one process, because starting one costs more than a history. */
let replay: Promise<ProgramResult> | undefined;
const COMMAND = [...scriptCommand("scripts/simulate.ts"), ...selected.flatMap(([seed]) => ["--seed", `${seed}`])];
const replayAll = () => replay ??= runProgram(COMMAND, { timeoutMs: TIMEOUT_MS });

for (const [seed, defect, coveredBy] of selected) {
  test(`seed ${seed} satisfies all invariants (previously: ${defect})`, async () => {
    assert.ok(existsSync(`${PROJECT}tests/${coveredBy}.test.ts`), coveredBy);
    const { stdout, stderr } = await replayAll();
    const passed = new RegExp(`^seed ${seed}: \\d+ actions, all invariants held`, "m");
    assert.match(stdout, passed, `${stdout.replace(/^.*all invariants held.*\n/gm, "")}${stderr}`);
  });
}

test("the replay of all seeds exits successfully", async () => {
  const { code, stdout, stderr } = await replayAll();
  assert.equal(code, 0, `${stdout}${stderr}`);
});
