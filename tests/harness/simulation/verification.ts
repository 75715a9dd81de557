/** Checks that verification reports no false differences during a history, and repairs a real difference at the end. */
import { DatabaseSync } from "node:sqlite";
import type { VerificationResult } from "../../../src/replication/repair/verification.ts";
import { sqliteProblem } from "../../../src/sqlite/driver/connection.ts";
import { Killed } from "./connection.ts";
import type { SimulatedNode } from "./node.ts";
import { Violation } from "./violation.ts";
import type { World } from "./world.ts";

/** The time limit for finding and repairing one difference. */
const REPAIR_TIMEOUT_MS = 300_000;
const STEP_MS = 100;
/** SQLite's authorizer codes for an INSERT, and for allowing or ignoring an action. */
const INSERT = 18;
const [OK, IGNORE] = [0, 2];

/** The engines with a verification in progress. A node runs only one at a time. */
const verifying = new WeakSet<object>();

/** Starts a verification. Returns undefined if the node has no broker connection or is already verifying. */
function startVerification(world: World, node: SimulatedNode, from?: string): Promise<VerificationResult> | undefined {
  const running = world.nodes.flatMap(({ alive }) => alive?.started ? [alive.running] : []);
  const engine = node.alive?.running["active"]?.replication.engine;
  if (!node.alive?.started || engine === undefined || engine.publishers.length === 0) return undefined;
  // While the node reopens its file, the active session's connection is already closed.
  if (verifying.has(engine) || node.alive.running["opened"] !== node.alive.running["active"]) return undefined;
  verifying.add(engine);
  const members = running.map(({ id }) => id);
  const run = engine.createVerification({ members, from, rest: 0 }).run(new AbortController().signal);
  return run.finally(() => verifying.delete(engine));
}

/** Runs a verification, which must find no difference, whatever changes are in flight, pending or parked. */
export function verifyTables(world: World, node: SimulatedNode): void {
  const running = node.alive?.running;
  const session = running?.["opened"];
  startVerification(world, node)?.then(({ differing, rows }) => {
    if (world.hasInjectedDifference || world.closed) return;
    world.counters.add("verifications");
    world.counters.add("rows verified", rows);
    if (differing.length === 0) return;
    const text = JSON.stringify(differing, (_, value) => typeof value === "bigint" ? `${value}` : value);
    world.reportViolation(new Violation(`verification reported a false difference: ${text}`));
  }, (error) => {
    // Errors are expected if the process was killed, or its file was replaced and closed.
    const isInterrupted = world.closed || error instanceof Killed || running?.["opened"] !== session;
    // A full disk fails a verification instead of delaying it.
    if (!isInterrupted && sqliteProblem(error) !== "full") world.reportViolation(error);
  });
}

/**
 * Deletes a row on one node without capturing it, and checks that verification repairs all nodes from that node.
 * @returns false if the history is not suitable for this check
 */
export async function checkRepair(world: World): Promise<boolean> {
  const { random, scenario: { tables, migrations, weights }, nodes } = world;
  if (weights.compare === 0) return false;
  const [writer, verifier] = [random.pick(nodes), random.pick(nodes)];
  const isPlain = ({ name }: { name: string }) => {
    const triggers =
      `SELECT 1 FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = '${name}' AND name NOT GLOB '__marmot*'`;
    return writer.file.rows(triggers).length === 0 && writer.file.rows(`SELECT 1 FROM "${name}"`).length > 0;
  };
  const table = migrations === undefined ? tables.find(isPlain) : undefined;
  // A node with a stopped shard cannot verify.
  const hasStoppedShard = nodes.some(({ alive }) =>
    alive?.running.status().shards.some(({ stopped }) => stopped !== null)
  );
  if (table === undefined || nodes.length < 2 || hasStoppedShard) return false;
  world.hasInjectedDifference = true;
  const db = new DatabaseSync(writer.path, { enableForeignKeyConstraints: false });
  db.setAuthorizer((action, into) => action === INSERT && into?.startsWith("__marmot__") ? IGNORE : OK);
  const key = table.key.map((column) => `"${column}"`).join(", ");
  db.exec(`DELETE FROM "${table.name}" WHERE (${key}) IS (SELECT ${key} FROM "${table.name}" LIMIT 1)`);
  db.close();
  const limit = world.time.now + REPAIR_TIMEOUT_MS;
  let found: VerificationResult | undefined;
  const until = async (condition: () => boolean, timeoutMessage: string) => {
    while (!condition()) {
      if (world.time.now > limit) throw new Violation(timeoutMessage);
      await world.run(world.time.now + STEP_MS);
    }
  };
  let run: Promise<VerificationResult> | undefined;
  const tryStart = () => (run = startVerification(world, verifier, writer.alive!.running.id)) !== undefined;
  await until(tryStart, "an earlier verification did not finish");
  run!.then((verified) => found = verified, (error) => world.reportViolation(error));
  await until(() => found !== undefined, "verification did not finish");
  const { differences, published } = found!;
  if (differences !== 1 || published !== 1) {
    throw new Violation(`one row of ${table.name} differs, but verification found ${differences}`);
  }
  const areEqual = () => new Set(nodes.map(({ file }) => file.dump(true))).size === 1;
  await until(areEqual, `verification did not repair the differing row of ${table.name}`);
  world.counters.add("uncaptured changes repaired");
  return true;
}
