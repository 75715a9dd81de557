/** Nodes compare their tables while all else happens, and find no difference; in the end they find one that is there, and mend it. */
import { DatabaseSync } from "node:sqlite";
import type { VerificationResult } from "../../../src/replication/repair/verification.ts";
import { Killed } from "./connection.ts";
import type { SimulatedNode } from "./node.ts";
import { Violation } from "./violation.ts";
import type { World } from "./world.ts";

/** One difference is found and mended within this, ms */
const MEND_MS = 300_000;
const STEP_MS = 100;
/** Of SQLite's authorizer: an INSERT, and what leaves it out */
const INSERT = 18;
const [OK, IGNORE] = [0, 2];

/** Engines that compare: a node does so once at a time */
const busy = new WeakSet<object>();

/** Undefined while the node has no broker, or compares already. */
function comparing(world: World, node: SimulatedNode, from?: string): Promise<VerificationResult> | undefined {
  const running = world.nodes.flatMap(({ alive }) => alive?.started ? [alive.running] : []);
  const engine = node.alive?.running["active"]?.replication.engine;
  if (!node.alive?.started || engine === undefined || engine.publishers.length === 0) return undefined;
  if (busy.has(engine)) return undefined;
  busy.add(engine);
  const members = running.map(({ id }) => id);
  const run = engine.createVerification({ members, from, rest: 0 }).run(new AbortController().signal);
  return run.finally(() => busy.delete(engine));
}

/** Whatever is on its way, pending or parked: the tables follow the law, so that there is no difference. */
export function compareTables(world: World, node: SimulatedNode): void {
  const running = node.alive?.running;
  const session = running?.["opened"];
  comparing(world, node)?.then(({ differing, rows }) => {
    if (world.isMended || world.closed) return;
    world.counters.add("comparisons of all nodes' tables");
    world.counters.add("rows compared by nodes", rows);
    if (differing.length === 0) return;
    const text = JSON.stringify(differing, (_, value) => typeof value === "bigint" ? `${value}` : value);
    world.violated(new Violation(`nodes find a difference where there is none: ${text}`));
  }, (error) => {
    // the file was replaced meanwhile, and closed
    const isOver = world.closed || error instanceof Killed || running?.["opened"] !== session;
    if (!isOver) world.violated(error);
  });
}

/** A row of one node is changed without a trigger. Another node finds that, and the first one's row goes to all. */
export async function mendDifference(world: World): Promise<boolean> {
  const { random, setting: { tables, migrations, weights }, nodes } = world;
  if (weights.compare === 0) return false;
  const [writer, finder] = [random.pick(nodes), random.pick(nodes)];
  const isPlain = ({ name }: { name: string }) => {
    const triggers =
      `SELECT 1 FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = '${name}' AND name NOT GLOB '__marmot*'`;
    return writer.file.rows(triggers).length === 0 && writer.file.rows(`SELECT 1 FROM "${name}"`).length > 0;
  };
  const table = migrations === undefined ? tables.find(isPlain) : undefined;
  // a node whose stream has lost something compares nothing any more, and says why
  const stands = nodes.some(({ alive }) => alive?.running.status().shards.some(({ stopped }) => stopped !== null));
  if (table === undefined || nodes.length < 2 || stands) return false;
  world.isMended = true;
  const db = new DatabaseSync(writer.path, { enableForeignKeyConstraints: false });
  db.setAuthorizer((action, into) => action === INSERT && into?.startsWith("__marmot__") ? IGNORE : OK);
  const key = table.key.map((column) => `"${column}"`).join(", ");
  db.exec(`DELETE FROM "${table.name}" WHERE (${key}) IS (SELECT ${key} FROM "${table.name}" LIMIT 1)`);
  db.close();
  const limit = world.time.now + MEND_MS;
  let found: VerificationResult | undefined;
  const until = async (isSo: () => boolean, otherwise: string) => {
    while (!isSo()) {
      if (world.time.now > limit) throw new Violation(otherwise);
      await world.run(world.time.now + STEP_MS);
    }
  };
  let run: Promise<VerificationResult> | undefined;
  const begins = () => (run = comparing(world, finder, writer.alive!.running.id)) !== undefined;
  await until(begins, "a node does not come to the end of an earlier comparison");
  run!.then((verified) => found = verified, (error) => world.violated(error));
  await until(() => found !== undefined, "nodes do not come to the end of comparing their tables");
  const { differences, published } = found!;
  if (differences !== 1 || published !== 1) {
    throw new Violation(`one row of ${table.name} differs, and nodes find ${differences}`);
  }
  const areEqual = () => new Set(nodes.map(({ file }) => file.dump(true))).size === 1;
  await until(areEqual, `a row of ${table.name} that was found to differ stays as it is`);
  world.counters.add("rows that no trigger saw were found");
  return true;
}
