/** A user's program that runs a cluster of two nodes through the library alone. */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { runProgram } from "../runner/process.ts";
import { freePort } from "../servers/nats.ts";

const PROGRAM = `import assert from "node:assert/strict";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { readStatus, startNode } from "marmot";

const [name, brokerAddr, natsServer] = process.argv.slice(2);
const [firstPath, secondPath] = [name + "-first.db", name + "-second.db"];
{
  await using first = await startNode({ dbPath: firstPath, brokerAddr, natsServer });
  using one = new DatabaseSync(firstPath, { timeout: 60_000 });
  one.exec("CREATE TABLE posts(id TEXT PRIMARY KEY, views INTEGER); INSERT INTO posts VALUES ('a', 0)");
  await first.declareSum("posts", "views");
  const { invitation } = await first.invite();
  await using second = await startNode({ dbPath: secondPath, join: invitation, broker: "never" });
  await second.declareSum("posts", "views");
  using two = new DatabaseSync(secondPath, { timeout: 60_000 });
  // Neither node runs between these statements, so the increments are concurrent.
  one.exec("UPDATE posts SET views = views + 1");
  two.exec("UPDATE posts SET views = views + 10");
  const positions = await Promise.all([first.position(), second.position()]);
  await Promise.all([first, second].flatMap((node) => positions.map((position) => node.waitFor(position))));
  for (const db of [one, two]) console.log(String(db.prepare("SELECT views FROM posts").get()?.views));
}
for (const path of [firstPath, secondPath]) assert.equal((await readStatus(path)).running, false);
`;

interface Setup {
  /** The command that runs a script. */
  readonly run: readonly string[];
  /** The folder for the program, cluster.ts, and its databases. */
  readonly cwd: string;
  readonly env?: Record<string, string>;
  /** Distinguishes the databases of several runs in one folder. */
  readonly name: string;
  /** Defaults to the package that is installed in `cwd`. */
  readonly library?: string;
  readonly natsServer?: string;
}

export async function assertLibraryRunsCluster(
  { run, name, library = "marmot", natsServer, ...options }: Setup,
): Promise<void> {
  await writeFile(join(options.cwd, "cluster.ts"), PROGRAM.replace(`"marmot"`, JSON.stringify(library)));
  const args = [name, `127.0.0.1:${await freePort()}`, ...natsServer === undefined ? [] : [natsServer]];
  const { code, stdout, stderr } = await runProgram([...run, "cluster.ts", ...args], options);
  assert.equal(code, 0, `${name}: ${stderr}`);
  assert.equal(stdout, "11\n11\n", name);
}
