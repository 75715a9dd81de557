/**
 * Builds a self-contained Marmot executable that includes the runtime and nats-server.
 *
 *     deno task build [--runtime deno|bun] [--target NAME] [--archive]
 *
 * The output is dist/marmot. --runtime bun adds "-bun" to the name, and cross builds add "-NAME". A native executable
 * must pass packaging/check.mjs. Without --runtime, the script uses Bun if Deno cannot download its runtime or its
 * executable fails, and keeps the name. It also writes licence notices and a bill of materials, and records the build
 * in dist/manifest.json. --archive additionally creates the release archive.
 */
import { copyFile, mkdir, readFile, rename, rm, writeFile } from "node:fs/promises";
import { basename, join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";
import { VERSION } from "../src/core/version.ts";
import { writeArchive } from "./build/archive.ts";
import { listArchiveContents } from "./build/archive_contents.ts";
import { runCheck } from "./build/check.ts";
import {
  buildWithFallback,
  compile,
  type EmbeddedAssets,
  findCompilerRuntime,
  loadAssets,
  type Runtime,
} from "./build/compile.ts";
import { listComponents } from "./build/contents.ts";
import { readGoBuildInfo } from "./build/go_build_info.ts";
import { checkExecutable } from "./build/inspect.ts";
import {
  addToManifest,
  type ArtifactInfo,
  describeArtifact,
  renderBillOfMaterials,
  renderNotices,
} from "./build/manifest.ts";
import { findTarget, isNative, type RuntimeName, type Target } from "./build/targets.ts";
import { pinnedNatsServer } from "./nats_server.ts";

const DIST = "dist";
const MEGABYTE = 1_000_000;

const print = (line: string) => void process.stdout.write(`${line}\n`);

async function main(): Promise<void> {
  const { values } = parseArgs({
    options: { runtime: { type: "string" }, target: { type: "string" }, archive: { type: "boolean" } },
  });
  process.chdir(fileURLToPath(new URL("..", import.meta.url)));
  const target = findTarget(values.target);
  const chosen = parseRuntimeName(values.runtime);
  await mkdir(DIST, { recursive: true });
  const natsServer = await pinnedNatsServer(target, print);
  const { size } = await describeArtifact(natsServer);
  const info = readGoBuildInfo(await readFile(natsServer));
  if (info === undefined) throw new Error(`Cannot build: ${natsServer} is not a Go executable.`);

  const nameParts = ["marmot", ...(chosen === "bun" ? ["bun"] : []), ...(isNative(target) ? [] : [target.name])];
  const stem = join(DIST, nameParts.join("-"));
  const output = target.platform === "win32" ? `${stem}.exe` : stem;
  const assets = await loadAssets(natsServer);
  const runtime = await buildWithFallback(chosen, (name) => buildExecutable(name, target, assets, output), print);
  const { name } = runtime;

  const components = await listComponents(runtime, info);
  const executable = await describeArtifact(output);
  await writeFile(`${stem}.notices.txt`, renderNotices(components));
  await writeFile(`${stem}.cdx.json`, renderBillOfMaterials(executable, components));
  const archive = values.archive === true ? await createArchive(target, name, stem, output) : undefined;
  await addToManifest({
    ...executable,
    target: target.name,
    runtime: { name, version: runtime.version },
    sqlite: runtime.sqlite,
    natsServer: { ...assets.natsServerRecord, go: info.go, size },
    ...(archive === undefined ? {} : { archive }),
    contents: components.map(({ text: _, ...component }) => component),
  });
  for (const file of archive === undefined ? [executable] : [executable, archive]) {
    printArtifact(file, `${name} ${runtime.version}`);
  }
}

/** Compiles and checks an executable. One that fails does not replace `output`. */
async function buildExecutable(
  name: RuntimeName,
  target: Target,
  assets: EmbeddedAssets,
  output: string,
): Promise<Runtime> {
  const runtime = await findCompilerRuntime(name);
  const staging = join(DIST, ".build", basename(output));
  const candidate = join(DIST, ".build", `unchecked-${basename(output)}`);
  try {
    await compile(runtime, target, assets, staging, candidate);
    checkExecutable(await readFile(candidate), target, assets.compressedNatsServer, assets.natsServerRecord);
    print(
      isNative(target)
        ? await runCheck(candidate, `${name} ${runtime.version}`)
        : `The executable was not run, because it is for ${target.name}. To check it there, use the archive's ` +
          "packaging/check.mjs; see docs/reference/installation.md.",
    );
    await rename(candidate, output);
    return runtime;
  } finally {
    await rm(candidate, { force: true });
  }
}

function parseRuntimeName(given: string | undefined): RuntimeName | undefined {
  if (given === undefined || given === "deno" || given === "bun") return given;
  throw new Error(`Cannot build with ${given}: unknown runtime. Use --runtime deno or --runtime bun.`);
}

function printArtifact({ file, size, sha256 }: ArtifactInfo, runtime: string): void {
  print(`${join(DIST, file)}: ${(size / MEGABYTE).toFixed(1)} MB, ${runtime}, sha256 ${sha256}`);
}

/**
 * Creates the release archive with the executable, documentation and, on Linux, the systemd unit. The bill of materials
 * is a separate file next to the archive.
 */
async function createArchive(
  target: Target,
  runtime: RuntimeName,
  stem: string,
  program: string,
): Promise<ArtifactInfo> {
  const title = `marmot-${VERSION}-${target.name}`;
  const files = new Map([
    [target.platform === "win32" ? "marmot.exe" : "marmot", program],
    ["NOTICES.txt", `${stem}.notices.txt`],
    ...listArchiveContents(target.platform),
  ]);
  const extension = target.platform === "win32" ? ".zip" : runtime === "bun" ? ".tar.xz" : ".tar.gz";
  const archive = join(DIST, `${title}${extension}`);
  await writeArchive(archive, title, files);
  await copyFile(`${stem}.cdx.json`, join(DIST, `${title}.cdx.json`));
  return await describeArtifact(archive);
}

try {
  await main();
} catch (error) {
  process.stderr.write(`${error instanceof Error ? error.message : error}\n`);
  process.exitCode = 1;
}
