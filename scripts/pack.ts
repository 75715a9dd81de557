/**
 * Creates two packages that npm, Bun and Deno can install: Marmot, and nats-server for one platform with its licences.
 *
 *     deno task pack [--target NAME] [--into FOLDER]
 *
 * The script writes them to dist/, or to FOLDER, and prints the installation command.
 */
import { execFile } from "node:child_process";
import { chmod, copyFile, cp, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join, resolve } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { parseArgs, promisify } from "node:util";
import { getNatsServerPackageName, NATS_SERVER_VERSION } from "../src/broker/server/find_binary.ts";
import { goComponents } from "./build/contents.ts";
import { readGoBuildInfo } from "./build/go_build_info.ts";
import { renderNotices } from "./build/manifest.ts";
import { findTarget, type Target } from "./build/targets.ts";
import { pinnedNatsServer } from "./nats_server.ts";

const EXECUTABLE_MODE = 0o755;
/** On Windows, npm is a script and requires a shell. */
const NPM = { shell: process.platform === "win32" };

const run = promisify(execFile);
const print = (line: string) => void process.stdout.write(`${line}\n`);

async function main(): Promise<void> {
  const { values } = parseArgs({ options: { target: { type: "string" }, into: { type: "string" } } });
  const into = resolve(values.into ?? fileURLToPath(new URL("../dist", import.meta.url)));
  process.chdir(fileURLToPath(new URL("..", import.meta.url)));
  await mkdir(into, { recursive: true });
  const target = findTarget(values.target);
  const files = [await packMarmot(into), await packNatsServer(target, into)];
  print(`Install them in a project: npm install ${files.join(" ")}`);
}

/** Packs Marmot without scripts and development dependencies, so npm does not prompt users to allow scripts. */
async function packMarmot(into: string): Promise<string> {
  await run("npm", ["run", "--silent", "prepare"], NPM);
  const { scripts: _, devDependencies: __, ...description } = JSON.parse(await readFile("package.json", "utf8"));
  return await withTempDirectory(async (folder) => {
    for (const path of ["README.md", "LICENSE", ...description.files]) {
      await cp(path, join(folder, path), { recursive: true });
    }
    return await pack(folder, description, into);
  });
}

async function packNatsServer(target: Target, into: string): Promise<string> {
  const program = await pinnedNatsServer(target, print);
  const info = readGoBuildInfo(await readFile(program));
  if (info === undefined) throw new Error(`Cannot pack ${program}: it is not a Go executable.`);
  return await withTempDirectory(async (folder) => {
    const binPath = join("bin", basename(program));
    await mkdir(join(folder, "bin"));
    await copyFile(program, join(folder, binPath));
    await chmod(join(folder, binPath), EXECUTABLE_MODE);
    await writeFile(join(folder, "NOTICES.txt"), renderNotices(await goComponents(info)));
    const description = {
      name: getNatsServerPackageName(target),
      version: NATS_SERVER_VERSION,
      private: true,
      description: "nats-server for Marmot's embedded broker",
      license: "Apache-2.0",
      os: [target.platform],
      cpu: [target.arch],
      bin: { "nats-server": binPath },
      preferUnplugged: true,
    };
    return await pack(folder, description, into);
  });
}

async function withTempDirectory(work: (folder: string) => Promise<string>): Promise<string> {
  const folder = await mkdtemp(join(tmpdir(), "marmot-pack-"));
  try {
    return await work(folder);
  } finally {
    await rm(folder, { recursive: true, force: true });
  }
}

/** Writes package.json, runs `npm pack` and returns the path of the tarball. */
async function pack(folder: string, description: object, into: string): Promise<string> {
  await writeFile(join(folder, "package.json"), `${JSON.stringify(description, null, 2)}\n`);
  const { stdout } = await run("npm", ["pack", "--silent", "--pack-destination", into], { ...NPM, cwd: folder });
  return join(into, stdout.trim().split("\n").at(-1) ?? "");
}

try {
  await main();
} catch (error) {
  process.stderr.write(`${error instanceof Error ? error.message : error}\n`);
  process.exitCode = 1;
}
