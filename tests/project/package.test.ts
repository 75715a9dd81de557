/** Installs the packages as a user would: in an empty project, without Go or a nats-server on the PATH. */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { readdir, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { VERSION } from "../../src/core/version.ts";
import { loadDashboard } from "../../src/http/dashboard.ts";
import { assertLibraryRunsCluster } from "../harness/applications/library_cluster.ts";
import { freePort } from "../harness/servers/nats.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { PROJECT, scriptCommand } from "../harness/runner/runtime.ts";
import { type TempFolder, tempFolder } from "../harness/runner/tmp.ts";
import { createEnvironment, INSTALL_TIMEOUT_MS, listToolchains, type Toolchain } from "../harness/runner/toolchains.ts";

/** A script that embeds a node, inserts a row and waits until all nodes have applied it. */
const PROGRAM = `import { DatabaseSync } from "node:sqlite";
import { startNode } from "marmot";
const [dbPath = "", natsUrl = "", natsCredentials = ""] = process.argv.slice(2);
const node = await startNode({ dbPath, natsUrl, natsCredentials });
const db = new DatabaseSync(dbPath, { timeout: 5000 });
db.exec("INSERT INTO notes VALUES ('b', 'second')");
await node.settled({ on: "all nodes" });
db.close();
await node.stop();
`;

const TYPESCRIPT = "typescript@7.1.2";
/** Only compiled. It replaces the services that the manual names, and tries options that are not for users. */
const TYPED_PROGRAM = `import { connectBroker, EXIT, startNode, systemRuntime } from "marmot";
import type { ListedNode, MergeMode, NodeOptions, SchemaMode, Watcher } from "marmot";
const watcher: Watcher = { wait: () => Promise.resolve(false), close() {} };
const [merge, schema]: [MergeMode, SchemaMode] = ["row", "local"];
const options: NodeOptions = {
  dbPath: "app.db",
  connect: () => connectBroker({ urls: ["nats://127.0.0.1:4222"] }, console),
  runtime: { ...systemRuntime(console), watch: () => watcher },
};
const node = await startNode({ ...options, merge, schema, include: ["notes"], maxLockMs: 50 });
export const nodes: readonly ListedNode[] = await node.nodes({ recent: true });
export const count: number = await node.withWriteLease(() => 1);
export const usage: 2 = EXIT.usage;
// @ts-expect-error
await startNode({ dbPath: "app.db", usesLease: true });
// @ts-expect-error
await startNode({ dbPath: "app.db", defaultIds: "manual" });
// @ts-expect-error
node.status().problems?.some(({ code }) => code === "no such code");
`;

test("the packed files replicate a row in an empty project", async () => {
  await using packed = await tempFolder();
  const { code, stderr } = await runProgram([...scriptCommand("scripts/pack.ts"), "--into", packed.path], {
    timeoutMs: INSTALL_TIMEOUT_MS,
  });
  assert.equal(code, 0, stderr);
  const files = (await readdir(packed.path)).sort().map((name) => packed.file(name));
  assert.equal(files.length, 2);
  await using project = await tempFolder();
  await writeFile(project.file("package.json"), `{ "type": "module" }`);
  for (const toolchain of await listToolchains()) {
    const env = createEnvironment(toolchain, project);
    const runCommand = async (command: readonly string[]) => {
      const { code, stdout, stderr } = await runProgram(command, {
        cwd: project.path,
        env,
        timeoutMs: INSTALL_TIMEOUT_MS,
      });
      assert.equal(code, 0, `${toolchain.name}: ${command.join(" ")}: ${stdout}${stderr}`);
      return stdout;
    };
    if (toolchain.install.length > 0) await runCommand([...toolchain.install, ...files]);
    assert.match(
      await runCommand([...toolchain.marmot, "version"]),
      new RegExp(`^marmot ${VERSION}\\n${toolchain.name} `, "i"),
    );
    await assertReplicates(toolchain, project, env, runCommand);
    await assertLibraryRunsCluster({ ...toolchain, cwd: project.path, env });
    if (toolchain.name !== "Node") continue;
    await runCommand([...toolchain.install, TYPESCRIPT]);
    await writeFile(project.file("typed.ts"), TYPED_PROGRAM);
    const tsc = [toolchain.program, "node_modules/.bin/tsc", "--strict", "--module", "nodenext", "--noEmit"];
    await runCommand([...tsc, "typed.ts"]);
    await runCommand([...tsc, "--types", "node", "--lib", "esnext", "program.ts", "cluster.ts"]);
  }
  assert.ok((await readdir(project.file("node_modules", "marmot", "docs", "operate"))).includes("recover.md"));
});

async function assertReplicates(
  { name, marmot, run }: Toolchain,
  project: TempFolder,
  env: Record<string, string>,
  runCommand: (command: readonly string[]) => Promise<string>,
): Promise<void> {
  const [from, to] = [`${name}.db`, `${name}-2.db`];
  const http = `127.0.0.1:${await freePort()}`;
  await using first = await startProgram([...marmot, from, "--create", "--http", http], { cwd: project.path, env });
  const [, url = ""] = await first.waitFor(/embedded broker started url=(\S+) /);
  assert.equal(await (await fetch(`http://${http}/`)).text(), loadDashboard().html, name);
  const db = new DatabaseSync(project.file(from), { timeout: 5_000 });
  db.exec("CREATE TABLE notes(id TEXT PRIMARY KEY, body TEXT); INSERT INTO notes VALUES ('a', 'first')");
  await runCommand([...marmot, "clone", from, to]);
  await writeFile(project.file("program.ts"), PROGRAM);
  if (name === "Deno") await runCommand([...run.slice(0, 1), "check", "program.ts"]);
  await runCommand([...run, "program.ts", to, url, `${from}-marmot/credentials`]);
  const rows = db.prepare("SELECT body FROM notes ORDER BY id").all().map(({ body }) => body);
  db.close();
  assert.deepEqual(rows, ["first", "second"], name);
}

test("package.json has Marmot's version and depends on no unpublished package", () => {
  const text = readFileSync(join(PROJECT, "package.json"), "utf8");
  const { version, optionalDependencies, ...rest } = JSON.parse(text);
  assert.equal(version, VERSION);
  assert.equal(optionalDependencies, undefined);
  assert.ok(!Object.keys(rest.dependencies).some((name) => name.startsWith("marmot")));
});
