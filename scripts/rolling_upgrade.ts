/**
 * Creates a three-node cluster by invitation with a release, upgrades one node at a time to the current source while
 * all nodes accept writes, and checks that every node ends up with exactly the committed rows.
 *
 *     deno task test:upgrade RELEASE_CHECKOUT
 */
import assert from "node:assert/strict";
import { basename } from "node:path";
import process from "node:process";
import { checkoutCommand, untilBrokersCurrent, VersionedNode } from "../tests/harness/compatibility/node.ts";
import { marmotCommand } from "../tests/harness/runtime.ts";
import { tempFolder } from "../tests/harness/tmp.ts";

const WRITE_INTERVAL_MS = 100;
/** Generated keys make the check cover ID partitions too: if two nodes assign the same ID, a row is lost. */
const SCHEMA = "PRAGMA journal_mode = WAL; CREATE TABLE note(id INTEGER PRIMARY KEY AUTOINCREMENT, body TEXT)";

class Workload {
  readonly committed: string[] = [];

  constructor(private readonly nodes: readonly VersionedNode[]) {}

  writeToEachNode(): void {
    for (const node of this.nodes) {
      const body = `${basename(node.path)} ${this.committed.length}`;
      node.exec(`INSERT INTO note(body) VALUES ('${body}')`);
      this.committed.push(body);
    }
  }

  /** Waits until every node has the rows that were committed before the call. */
  async untilReplicated(): Promise<void> {
    const expected = new Set(this.committed);
    for (const node of this.nodes) {
      await node.until(`all ${expected.size} committed rows exist`, () => expected.isSubsetOf(new Set(bodies(node))));
    }
  }
}

function bodies(node: VersionedNode): string[] {
  return node.query("SELECT body FROM note").map(({ body }) => String(body));
}

async function upgradeUnderWrites(nodes: readonly VersionedNode[], workload: Workload): Promise<void> {
  const timer = setInterval(() => workload.writeToEachNode(), WRITE_INTERVAL_MS);
  try {
    await untilBrokersCurrent(nodes);
    console.log("The release runs on three nodes with three brokers.");
    for (const node of nodes) {
      await node.stop();
      node.command = marmotCommand();
      await node.start();
      await untilBrokersCurrent(nodes);
      await workload.untilReplicated();
      // Verification exchanges its own messages, which must also work between versions.
      await node.run(["verify"]);
      console.log(`Upgraded ${basename(node.path)}; ${workload.committed.length} rows committed so far.`);
    }
  } finally {
    clearInterval(timer);
  }
}

async function main([checkout, ...extra]: readonly string[]): Promise<number> {
  if (checkout === undefined || extra.length > 0) {
    console.error("Usage: deno task test:upgrade RELEASE_CHECKOUT");
    return 2;
  }
  const release = checkoutCommand(checkout);
  await using folder = await tempFolder();
  await using a = await VersionedNode.createSeed(release, folder.file("a.db"));
  await using b = await VersionedNode.create(release, folder.file("b.db"));
  await using c = await VersionedNode.create(release, folder.file("c.db"));
  const nodes = [a, b, c];
  a.exec(SCHEMA);
  await a.start();
  for (const node of [b, c]) await node.start("--join", await a.invite());
  for (const node of nodes) await node.untilRow("SELECT 1 FROM __marmot__node WHERE name = 'lane'");

  const workload = new Workload(nodes);
  await upgradeUnderWrites(nodes, workload);
  await workload.untilReplicated();
  assert.deepEqual(bodies(a).sort(), workload.committed.toSorted());
  const allRows = "SELECT * FROM note ORDER BY id";
  for (const node of [b, c]) assert.deepEqual(node.query(allRows), a.query(allRows));
  console.log(`All ${workload.committed.length} committed rows are on every node.`);
  return 0;
}

process.exit(await main(process.argv.slice(2)));
