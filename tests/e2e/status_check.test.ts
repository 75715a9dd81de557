/** Tests the health check and the event and conflict counters of `marmot status`. */
import assert from "node:assert/strict";
import { readStatus, type StatusReport } from "../../src/state/status.ts";
import { isolatedClusterTests, type TestNode, waitForLog, waitUntil } from "../harness/cluster.ts";
import { runProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const test = isolatedClusterTests({ prepare: "PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v)" });

const WELL = /^\S+\.db is replicating\.\n$/;

/** Runs `marmot status --check` and returns its exit code and output. */
async function check(node: TestNode, ...args: string[]): Promise<[number | null, string]> {
  const { code, stdout } = await runProgram([...marmotCommand(), "status", "--check", "--db-path", node.path, ...args]);
  return [code, stdout];
}

async function says(node: TestNode, code: number, line: RegExp): Promise<void> {
  const [found, text] = await check(node);
  assert.match(text, line);
  assert.equal(found, code);
}

async function reports(node: TestNode, what: string, is: (report: StatusReport) => boolean): Promise<void> {
  await waitUntil(`the status reports ${what}`, async () => is(await readStatus(node.path)), { nodes: [node] });
}

test("status --check fails only while a table is parked, the broker is unreachable or Marmot is stopped", async (cluster) => {
  const { a, b, server, converged } = cluster;
  await a.app.script("INSERT INTO t VALUES (1, 'x')");
  await converged();
  await says(b, 0, WELL);

  await a.app.script("ALTER TABLE t ADD COLUMN extra; INSERT INTO t VALUES (2, 'y', 3)");
  await reports(b, "that t is parked", ({ problems }) => problems?.some(({ name }) => name === "t") ?? false);
  await says(b, 1, /^table t: .*extra.*\n$/);
  await says(a, 0, WELL);
  await b.app.script("ALTER TABLE t ADD COLUMN extra");
  await converged();
  await says(b, 0, WELL);
  await a.app.script("ALTER TABLE t ADD COLUMN more; INSERT INTO t VALUES (3, 'z', 4, 5)");
  await reports(b, "that t is parked again", ({ problems }) => problems?.[0]?.times === 2);
  await waitForLog(b, /table is parked/, 2);
  await b.app.script("ALTER TABLE t ADD COLUMN more");
  await converged();

  await server!.kill();
  await reports(a, "that the broker is unreachable", ({ connected }) => !connected);
  await says(a, 1, /^broker: the connection was lost\n$/);
  await server!.restart();
  await says(a, 0, WELL);
  await a.stop();
  const [code, json] = await check(a, "--json");
  assert.deepEqual([code, (JSON.parse(json) as StatusReport).running], [1, false]);
});

test("status counts every table rebuild and every ID collision", async (cluster) => {
  const { a, b, server, converged } = cluster;
  const rebuild = "BEGIN; CREATE TABLE u(id INTEGER PRIMARY KEY, v); DROP TABLE t; ALTER TABLE u RENAME TO t; COMMIT";
  for (let times = 1; times <= 2; times++) {
    await a.app.script(rebuild);
    const again = "table is captured again";
    await reports(
      a,
      `${times} rebuilds`,
      ({ events }) => events?.find(({ event }) => event === again)?.times === times,
    );
    await waitForLog(a, /capture resumed for table/, times);
  }
  await server!.kill();
  for (const node of [a, b]) await node.app.script(`INSERT INTO t VALUES (7, 'of ${node.name}')`);
  await server!.restart();
  await converged();
  for (const node of [a, b]) {
    await reports(node, "a conflict", ({ conflicts }) => conflicts?.all === 1 && conflicts.sameId === 1);
  }
  const { stdout } = await runProgram([...marmotCommand(), "status", "--db-path", a.path]);
  assert.match(stdout, /^event +capture resumed for table \(count 2,/m);
  assert.match(stdout, /^conflicts {2}1 .*two nodes inserted a row with the same ID/m);
  await waitUntil(
    "the ID collision is logged",
    () => Promise.resolve(/the same ID; one row was overwritten/.test(a.log + b.log)),
    {
      nodes: [a, b],
    },
  );
});
