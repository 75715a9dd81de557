/** Pastes the commands that the log, the reports and the errors suggest into a shell, and checks that they help. */
import assert from "node:assert/strict";
import { isolatedClusterTests, type TestNode, waitForLog, waitUntil } from "../harness/processes/cluster.ts";
import { runLines } from "../harness/project/documents.ts";

const test = isolatedClusterTests({
  localSchemas: true,
  args: ["--ids", "manual"],
  prepare: "PRAGMA journal_mode = WAL; CREATE TABLE person(id INTEGER PRIMARY KEY, name TEXT)",
});

test("the common remedies run as shown, and clear their faults", async ({ a, b, nodes, folder, converged }) => {
  const run = (line: string) => runLines([line], folder.path);
  const ask = (node: TestNode, command: string) => run(`marmot ${command} ${node.path} 2>&1 || true`);
  const follow = (text: string, command: RegExp) => {
    assert.match(text, command);
    return run(command.exec(text)![0]);
  };
  const waitForReport = (node: TestNode, command: string, pattern: RegExp, isExpected = true) =>
    waitUntil(
      `${command} on ${node.name} ${isExpected ? "shows" : "lacks"} ${pattern}`,
      async () => pattern.test(await ask(node, command)) === isExpected,
      { nodes },
    );

  // A warning in the log.
  assert.match(await ask(b, "doctor"), /IDs can collide/);
  await waitForLog(b, /marmot doctor \S+ --fix/);
  await follow(b.log, /marmot doctor \S+b\.db --fix/);
  await waitForReport(b, "doctor", /IDs can collide/, false);

  // A fault in the status.
  await a.app.script("CREATE TABLE extra(id TEXT PRIMARY KEY); INSERT INTO extra VALUES ('a')");
  await waitForReport(b, "status", /^remedy +incomplete_tables/m);
  const status = await ask(b, "status");
  await b.app.script("CREATE TABLE extra(id TEXT PRIMARY KEY)");
  await follow(status, /marmot schema \S+b\.db replicated$/m);
  await waitForReport(b, "status", /incomplete_tables/, false);
  await converged();
  assert.match(await ask(a, "schema"), /^The schema is replicated/);

  // An error of a command that has a store, but no database.
  await run(`mkdir 'my store'; marmot snapshot ${a.path} --store 'my store'`);
  const missing = await run("marmot restore --store 'my store' --snapshot missing --to new.db 2>&1 || true");
  const [snapshot] = (await follow(missing, /marmot snapshots [^`]+/)).split(" ");
  assert.match(await run(`marmot restore --store 'my store' --snapshot ${snapshot} --to new.db`), /^Restored/);

  // An error of a command that has its database from a variable.
  await b.stop();
  const error = await run(`MARMOT_DB_PATH=${a.path} marmot forget nobody 2>&1 || true`);
  const [, id] = /^(\w{8}) +\S+b\.db/m.exec(await follow(error, /marmot nodes \S+a\.db/))!;
  await run(`marmot forget ${a.path} ${id}`);
  assert.doesNotMatch(await ask(a, "nodes"), /b\.db/);
});
