import assert from "node:assert/strict";
import { existsSync, readdirSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { TARGETS } from "../../scripts/build/targets.ts";
import { VERSION } from "../../src/core/version.ts";
import { blocksOf, readDocument, wordsOf } from "../harness/documents.ts";
import { natsServerFlags, natsServerProgram } from "../harness/nats.ts";
import { type Program, runProgram, startProgram } from "../harness/process.ts";
import { marmotCommand, PROJECT, scriptCommand } from "../harness/runtime.ts";
import { haveProgram } from "../harness/skip.ts";
import { unhurried } from "../harness/slowdown.ts";
import { type TempFolder, tempFolder } from "../harness/tmp.ts";

const DOCS = ["README.md", "CHANGELOG.md", ...readdirSync(join(PROJECT, "docs")).map((name) => `docs/${name}`)]
  .filter((name) => name.endsWith(".md"));
const STOP_TIMEOUT_MS = 2_000;
const START = "npx -y deno@2.9.6 task start ";
const INVARIANTS = 8;
const RELEASE_WORKFLOW = ".github/workflows/release.yml";

async function startMarmot(args: readonly string[], folder: TempFolder): Promise<Program> {
  return await startProgram([...marmotCommand(), ...args, ...await natsServerFlags()], { cwd: folder.path });
}

/** @returns what it printed */
async function run(command: readonly string[], folder: TempFolder): Promise<string> {
  const { code, stdout, stderr } = await runProgram(command, { cwd: folder.path });
  assert.equal(code, 0, `${command.join(" ")}: ${stderr}`);
  return stdout.trimEnd();
}

async function stopsAtCtrlC(marmot: Program): Promise<void> {
  const took = await unhurried(async () => {
    marmot.signal("SIGINT");
    assert.equal((await marmot.exited).code, 0, marmot.output);
  });
  assert.ok(took < STOP_TIMEOUT_MS, "it took too long");
}

test("the README's blocks, pasted as they are, make two nodes, and a row of one is read on the other", async (context) => {
  if (!await haveProgram(context, ["sqlite3", "--version"])) return;
  await using folder = await tempFolder();
  const [[start], block] = blocksOf(readDocument("README.md")) as [[string], string[]];
  assert.ok(start.startsWith(START), start);
  await using first = await startMarmot(wordsOf(start.slice(START.length)), folder);
  const [, ...printed] = await first.waitFor(/Another node joins this one with\nmarmot (.*)\nmarmot (.*)\n/);
  const joining = printed.map((command) => `marmot ${command.replaceAll(`${folder.path}/`, "")}`);
  const port = /127\.0\.0\.1:\d+/.exec(joining[1]!)![0];

  const [define, ...commands] = block.map((line) => line.replace("127.0.0.1:4222", port));
  assert.equal(define, `marmot() { ${START.replace("task", "task --quiet")}"$@"; }`);
  for (const command of joining) assert.ok(commands.some((line) => line.replace(/ &$/, "") === command), command);
  // what the function runs is the Marmot that is tested here
  const marmot = marmotCommand().map((word) => `'${word}'`).join(" ");
  const script = [`marmot() { ${marmot} "$@"; }`, "set -m", ...commands, "kill %1; wait"].join("\n");
  assert.equal(await run(["bash", "-c", script], folder), "written on the second node");
  await stopsAtCtrlC(first);
});

test("the example of mod.ts runs as it is, and what it writes is in the stream when it says so", async () => {
  await using folder = await tempFolder();
  const comment = /```ts\n(.*?) \* ```/s.exec(readDocument("mod.ts"))![1]!;
  const example = comment.replace(/^ \* ?/gm, "")
    .replace(`"marmot"`, JSON.stringify(pathToFileURL(join(PROJECT, "mod.ts")).href))
    .replace(`"app.db" }`, `"app.db", natsServer: ${JSON.stringify(await natsServerProgram())} }`);
  await writeFile(folder.file("example.ts"), example);
  const command = scriptCommand("mod.ts").with(-1, folder.file("example.ts"));
  assert.match(await run(command, folder), /marmot-changes-1/);
  const db = new DatabaseSync(folder.file("app.db"));
  try {
    assert.deepEqual(Object.values(db.prepare("SELECT count(*) FROM notes").get()!), [1]);
    assert.deepEqual(Object.values(db.prepare("SELECT count(*) FROM __marmot__notes_change_log WHERE op > 0").get()!), [
      0,
    ]);
  } finally {
    db.close();
  }
});

test("the README's commands and exit codes are those of the help", async () => {
  const { stdout: help } = await runProgram([...marmotCommand(), "--help", "--all"]);
  const codes = [...readDocument("README.md").matchAll(/^\| (\d) +\| (.*?) +\|$/gm)];
  const listed = codes.map(([, code, meaning]) => `  ${code}  ${meaning}\n`).join("");
  assert.ok(codes.length > 0 && help.includes(`Exit codes:\n${listed}`), listed);
  const named = [...readDocument("README.md").matchAll(/^\| `marmot (?!--)([\w-]+)/gm)].map(([, name]) => name);
  const commands = [
    "cleanup",
    "clone",
    "cluster",
    "config",
    "conflicts",
    "diagnose",
    "ids",
    "invite",
    "join-command",
    "nodes",
    "run",
    "schema",
    "snapshot",
    "status",
    "verify",
    "wait",
  ];
  assert.deepEqual(named.toSorted(), commands);
  for (const name of named) assert.match(help, new RegExp(`^  ${name}\\b`, "m"));
});

test("the README, CI and the tasks name one version of Deno", () => {
  const pinned = /deno_version=(\S+)/.exec(readDocument(".ci/run"))![1];
  const texts = [...DOCS, RELEASE_WORKFLOW].map(readDocument).join("\n");
  const named = [...texts.matchAll(/deno@([\d.]+\d)/g)].map(([, version]) => version);
  assert.ok(named.length > 0);
  for (const version of named) assert.equal(version, pinned);
});

test("what is downloaded has the version and the names that the build gives", () => {
  const named = ["README.md", "docs/INSTALL.md"].flatMap((
    name,
  ) => [...readDocument(name).matchAll(/marmot-(\d[\d.]*\d)-([a-z][\w-]*)/g)]);
  assert.ok(named.length > 0);
  for (const [file, version, target] of named) {
    assert.equal(version, VERSION, file);
    assert.ok(TARGETS.some(({ name }) => name === target), file);
  }
  for (const { name } of TARGETS) {
    const [system = "", rest = ""] = name.split(/-(.*)/);
    assert.match(readDocument("docs/INSTALL.md"), new RegExp(`VERSION-${system}-.*-?${rest}\\b`), name);
  }
});

test("the release workflow builds every target, with Deno where Deno has a runtime for it", () => {
  const built = [...readDocument(RELEASE_WORKFLOW).matchAll(/target: ([\w-]+), runner: [\w.-]+, runtime: (\w+)/g)];
  const wanted = TARGETS.map(({ name, deno }) => [name, deno === undefined ? "bun" : "deno"]);
  assert.deepEqual(built.map(([, name, runtime]) => [name, runtime]).toSorted(), wanted.toSorted());
});

test("links of the documents lead to files and headings that exist", () => {
  const slug = (heading: string) => heading.toLowerCase().replace(/[^\w\- ]/g, "").replaceAll(" ", "-");
  const broken = DOCS.flatMap((name) =>
    [...readDocument(name).matchAll(/\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)/g)].flatMap(([link, path = "", anchor]) => {
      const target = path === "" ? name : join(dirname(name), path);
      if (!existsSync(join(PROJECT, target))) return [`${name}: ${link}`];
      if (anchor === undefined) return [];
      const headings = [...readDocument(target).matchAll(/^#+ (.*)$/gm)].map(([, heading]) => slug(heading!));
      return headings.includes(anchor) ? [] : [`${name}: ${link}`];
    })
  );
  assert.deepEqual(broken, []);
});

test("files that the documents name exist", () => {
  const paths = /`((?:src|tests|scripts|docs|packaging)\/[\w./-]*|(?:cli|mod)\.ts)`/g;
  const missing = DOCS.flatMap((name) => [...readDocument(name).matchAll(paths)].map(([, path]) => path!))
    .filter((path) => !existsSync(join(PROJECT, path)));
  assert.deepEqual(missing, []);
});

test("the code map names every file of src, and of the folders of the path", () => {
  const map = readDocument("docs/ARCHITECTURE.md");
  const files = (folder: string) => readdirSync(join(PROJECT, folder)).filter((name) => name.endsWith(".ts"));
  const named = [
    ...files("src").map((name) => `\`src/${name}\``),
    ...["capture", "wire", "stream", "apply", "compare", "sqlite"].flatMap((name) => files(`src/${name}`)).map((name) =>
      `\`${name}\``
    ),
  ];
  assert.deepEqual(named.filter((name) => !map.includes(name)), []);
});

test("every invariant names a test that holds it", () => {
  const design = readDocument("docs/DESIGN.md");
  const guarantees = readDocument("docs/ARCHITECTURE.md");
  for (let number = 1; number <= INVARIANTS; number++) {
    const paragraph = new RegExp(`^\\*\\*I${number}: .*?(?=\\n\\n)`, "ms").exec(design)?.[0] ?? "";
    const row = new RegExp(`^\\| I${number} .*$`, "m").exec(guarantees)?.[0] ?? "";
    for (const text of [paragraph, row]) assert.match(text, /\]\(\.\.\/tests\/[\w/]+\.test\.ts\)/, `I${number}`);
  }
  assert.doesNotMatch(design, new RegExp(`I${INVARIANTS + 1}\\b`));
});
