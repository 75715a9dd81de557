/** Installs the packages as a user would: in an empty project, without Go or a nats-server on the PATH. */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { readdir, writeFile } from "node:fs/promises";
import { delimiter, dirname, join } from "node:path";
import { execPath } from "node:process";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { ensureNode } from "../../scripts/applications.ts";
import { VERSION } from "../../src/core/version.ts";
import { runProgram, startProgram } from "../harness/process.ts";
import { PROJECT, RUNTIME, scriptCommand } from "../harness/runtime.ts";
import { type TempFolder, tempFolder } from "../harness/tmp.ts";

const INSTALL_TIMEOUT_MS = 200_000;
const SYSTEM_PATH = ["/usr/local/bin", "/usr/bin", "/bin"];

/** A runtime and the commands that its users type to install Marmot, run it and run a script. */
interface Toolchain {
  readonly name: string;
  readonly program: string;
  readonly install: readonly string[];
  readonly marmot: readonly string[];
  readonly run: readonly string[];
}

async function listToolchains(): Promise<Toolchain[]> {
  if (RUNTIME === "bun") {
    return [{
      name: "Bun",
      program: execPath,
      install: [execPath, "add"],
      marmot: [execPath, "x", "--bun", "marmot"],
      run: [execPath],
    }];
  }
  const node = await ensureNode(() => {});
  const install = ["npm", "install", "--no-audit", "--no-fund", "--prefer-offline"];
  return [
    { name: "Node", program: node, install, marmot: [node, "node_modules/.bin/marmot"], run: [node] },
    {
      name: "Deno",
      program: execPath,
      install: [],
      marmot: [execPath, "run", "-A", "npm:marmot"],
      run: [execPath, "run", "-A"],
    },
  ];
}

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
  }
});

/** Returns an environment with only the runtime and system programs on the PATH, and an empty cache. */
function createEnvironment({ program }: Toolchain, project: TempFolder): Record<string, string> {
  return { PATH: [dirname(program), ...SYSTEM_PATH].join(delimiter), XDG_CACHE_HOME: project.file("cache") };
}

async function assertReplicates(
  { name, marmot, run }: Toolchain,
  project: TempFolder,
  env: Record<string, string>,
  runCommand: (command: readonly string[]) => Promise<string>,
): Promise<void> {
  const [from, to] = [`${name}.db`, `${name}-2.db`];
  await using first = await startProgram([...marmot, from, "--create"], { cwd: project.path, env });
  const [, url = ""] = await first.waitFor(/--nats-url (\S+)/);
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

test("the package installs from a Git URL, compiled by npm and as source by Bun", async () => {
  const [toolchain] = await listToolchains();
  const { install, marmot } = toolchain!;
  await using project = await tempFolder();
  await writeFile(project.file("package.json"), "{}");
  const options = { cwd: project.path, env: createEnvironment(toolchain!, project), timeoutMs: INSTALL_TIMEOUT_MS };
  // This installs the last commit, not the working tree.
  const installed = await runProgram([...install, `git+${pathToFileURL(PROJECT).href.replace(/\/$/, "")}`], options);
  assert.equal(installed.code, 0, installed.stderr);
  const { stdout, stderr } = await runProgram([...marmot, "version"], options);
  assert.match(stdout, /^marmot \d/, stderr);
});

test("package.json has Marmot's version and depends on no unpublished package", () => {
  const text = readFileSync(join(PROJECT, "package.json"), "utf8");
  const { version, optionalDependencies, ...rest } = JSON.parse(text);
  assert.equal(version, VERSION);
  assert.equal(optionalDependencies, undefined);
  assert.ok(!Object.keys(rest.dependencies).some((name) => name.startsWith("marmot")));
});
