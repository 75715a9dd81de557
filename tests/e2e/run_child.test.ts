/** Tests `marmot run -- COMMAND`, which runs an application as a child process and exits with it. */
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { type Cluster, isolatedClusterTests, waitUntil } from "../harness/cluster.ts";
import { type Program, runProgram, startProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const NOT_FOUND = 127;
/** Publishing this many rows takes longer than a normal shutdown waits. */
const LARGE_ROW_COUNT = 200_000;
const test = isolatedClusterTests({ prepare: "PRAGMA journal_mode = WAL; CREATE TABLE page(id TEXT PRIMARY KEY)" });

/** Writes one row at startup, and another half a second after it receives a signal. */
const APPLICATION = `import os, signal, sqlite3, sys, time
db = sqlite3.connect(sys.argv[1], timeout=30, isolation_level=None)
db.execute("INSERT INTO page VALUES (?)", ("first " + os.environ["GREETING"],))
def end(number, frame):
    time.sleep(0.5)
    db.execute("INSERT INTO page VALUES (?)", ("last " + str(number),))
    sys.exit(7)
for number in (signal.SIGTERM, signal.SIGHUP): signal.signal(number, end)
print("it runs", flush=True)
while True: time.sleep(0.05)
`;

async function startWithApplication({ a, folder }: Cluster, ...command: string[]): Promise<Program> {
  await a.stop();
  writeFileSync(folder.file("app.py"), APPLICATION);
  const env = { GREETING: "hello" };
  return await startProgram([...marmotCommand(), "run", a.path, ...a.args, "--", ...command], { env });
}

for (const [signal, number] of [["SIGTERM", 15], ["SIGHUP", 1]] as const) {
  test(`forwards ${signal} to the application and replicates its final write`, async (cluster) => {
    const { a, b, folder } = cluster;
    await using running = await startWithApplication(cluster, "python3", folder.file("app.py"), a.path);
    await running.waitFor("it runs");
    running.signal(signal);
    assert.deepEqual(await running.exited, { code: 7, signal: null }, running.output);
    const rows = async () => (await b.app.run("SELECT id FROM page ORDER BY id")).flat().join();
    await waitUntil("b has both rows", async () => await rows() === `first hello,last ${number}`, { nodes: [b] });
  });
}

test("publishes a large final transaction before exiting", async (cluster) => {
  const { a, b } = cluster;
  const write = `WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${LARGE_ROW_COUNT})
    INSERT INTO page SELECT 'row ' || i FROM n`;
  const program =
    "import sqlite3, sys; db = sqlite3.connect(sys.argv[1], timeout=30); db.execute(sys.argv[2]); db.commit()";
  await using running = await startWithApplication(cluster, "python3", "-c", program, a.path, write);
  assert.deepEqual(await running.exited, { code: 0, signal: null }, running.output);
  await waitUntil("b has all rows", async () => await b.app.value("SELECT count(*) FROM page") === LARGE_ROW_COUNT, {
    nodes: [b],
  });
});

test("exits with the application's exit code, or 127 if the application cannot be started", async (cluster) => {
  for (const [command, code] of [[["sh", "-c", "exit 3"], 3], [["sh", "-c", "kill -9 $$"], 137]] as const) {
    await using running = await startWithApplication(cluster, ...command);
    assert.deepEqual(await running.exited, { code, signal: null }, running.output);
  }
  await using missing = await startWithApplication(cluster, "/no/such/program");
  assert.deepEqual(await missing.exited, { code: NOT_FOUND, signal: null }, missing.output);
  assert.match(missing.output, /cannot start the application/);
  const withoutDatabase = await runProgram([...marmotCommand(), "run", "/no/such.db", "--", "echo", "it ran"]);
  assert.equal(withoutDatabase.code, 3, withoutDatabase.stderr);
  assert.doesNotMatch(withoutDatabase.stdout, /it ran/);
});
