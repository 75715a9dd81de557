/**
 * Runs the tour of everyday tasks under Wine, in emulated arm64 machines and without /proc. It needs root, Linux x64,
 * and Debian's mmdebstrap, qemu-system-arm and cpio. Words select the tours whose names contain one of them.
 *
 *     deno task test:platforms [--step NAME]... [WORD...]
 *
 * It tests the executables in dist/. Build Bun's first, for this machine and with `--target windows-x64`, and those of
 * both runtimes with `--target linux-arm64`. Under Wine, this version of Deno runs the uncompiled bundle instead.
 */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { copyFileSync, globSync, readFileSync, writeFileSync } from "node:fs";
import { basename, join } from "node:path";
import process from "node:process";
import { parseArgs } from "node:util";
import { type PageSize, prepareDeno, runOnArm64, runWithWine } from "../tests/harness/platforms/guests.ts";
import type { Platform } from "../tests/harness/platforms/machine.ts";
import { runTour, type TourPlan } from "../tests/harness/platforms/tour.ts";
import { WITHOUT_PROC } from "../tests/harness/runner/process.ts";
import { PROJECT } from "../tests/harness/runner/runtime.ts";
import { tempFolder } from "../tests/harness/runner/tmp.ts";
import { loadAssets, stage, V8_HEAP_FLAGS } from "./build/compile.ts";
import { findTarget, type RuntimeName } from "./build/targets.ts";
import { pinnedNatsServer } from "./nats_server.ts";

const HARNESS = "tests/harness/platforms";
const DENO_RUN = ["run", "--quiet", "--allow-all", "--no-config"];
/** A service has no input either. */
const WINE = ["sh", "-c", 'exec wine "$@" < /dev/null', "wine"];
const TOUR_COMMAND = `/kit/deno ${DENO_RUN.join(" ")} /kit/tour.js /kit/plan.json`;

const { values: { step: steps }, positionals: words } = parseArgs({
  options: { step: { type: "string", multiple: true } },
  allowPositionals: true,
});

/** Copies a file into the kit, and returns its name there. */
function addFile(kit: string, path: string): string {
  copyFileSync(path, join(kit, basename(path)));
  return basename(path);
}

/** Adds the bundle and its nats-server to the kit, as a build does before it compiles them. */
async function addBundle(kit: string, target: string): Promise<void> {
  const natsServer = await pinnedNatsServer(findTarget(target), console.log);
  await stage("deno", await loadAssets(natsServer), join(kit, "bundle"));
}

/** Adds Marmot for a target to the kit, which must get the target's Deno too. */
async function addPlatform(kit: string, target: string, runtime: RuntimeName): Promise<Platform> {
  const isWindows = target === "windows-x64";
  const [root, extension] = isWindows ? ["Z:\\kit\\", ".exe"] : ["/kit/", ""];
  const deno = [`${root}deno${extension}`, ...DENO_RUN];
  // scripts/denort.ts has no runtime for Windows.
  const isBundle = isWindows && runtime === "deno";
  if (isBundle) await addBundle(kit, target);
  const name = ["marmot", ...runtime === "bun" ? ["bun"] : [], ...target === "linux-x64" ? [] : [target]].join("-");
  return {
    launcher: isWindows ? WINE : [],
    marmot: isBundle
      ? [...deno, V8_HEAP_FLAGS, `${root}bundle/cli.js`]
      : [`${root}${addFile(kit, `dist/${name}${extension}`)}`],
    application: [...deno, `${root}${addFile(kit, `${HARNESS}/application.ts`)}`],
    ...(isWindows ? { scanner: [...deno, `${root}${addFile(kit, `${HARNESS}/scanner.ts`)}`] } : {}),
  };
}

function addTour(kit: string, plan: TourPlan): void {
  const options = ["--quiet", "--platform=deno", `--output=${join(kit, "tour.js")}`];
  execFileSync(process.execPath, ["bundle", ...options, `${HARNESS}/tour.ts`]);
  writeFileSync(join(kit, "plan.json"), JSON.stringify({ ...plan, steps }));
}

/** A device joins a Linux server, and a member joins a Windows server. */
async function tourWithWine(kit: string, runtime: RuntimeName, role: TourPlan["role"]): Promise<boolean> {
  addFile(kit, process.execPath);
  addFile(kit, join(await prepareDeno("win32-x64", process.versions.deno!), "deno.exe"));
  const node = await addPlatform(kit, "windows-x64", runtime);
  const server = role === "device" ? await addPlatform(kit, "linux-x64", "bun") : node;
  addTour(kit, { server, node, role, isEmulated: false });
  return await runWithWine(kit, TOUR_COMMAND);
}

async function tourOnArm64(kit: string, runtime: RuntimeName, pages: PageSize): Promise<boolean> {
  addFile(kit, join(await prepareDeno("linux-arm64-glibc", process.versions.deno!), "deno"));
  const node = await addPlatform(kit, "linux-arm64", runtime);
  addTour(kit, { server: node, node, role: "member", isEmulated: true });
  return await runOnArm64(kit, TOUR_COMMAND, pages);
}

/** Makes a bundle look for a C library that does not exist. With `--deny-ffi`, Deno would also refuse snapshots. */
function hideCLibrary(bundle: string): void {
  const name = '"libc.so.6"';
  const chunks = globSync(join(bundle, "*.js")).filter((path) => readFileSync(path, "utf8").includes(name));
  assert.ok(chunks.length > 0, `The bundle no longer loads ${name}.`);
  for (const path of chunks) writeFileSync(path, readFileSync(path, "utf8").replaceAll(name, '"missing.so"'));
}

/** Takes away what macOS lacks: /proc, and the system calls that Marmot makes through the C library. */
async function tourWithoutProc(kit: string): Promise<boolean> {
  await addBundle(kit, "linux-x64");
  hideCLibrary(join(kit, "bundle"));
  const node: Platform = {
    launcher: WITHOUT_PROC,
    marmot: [process.execPath, ...DENO_RUN, join(kit, "bundle", "cli.js")],
    application: [process.execPath, ...DENO_RUN, join(PROJECT, HARNESS, "application.ts")],
  };
  return await runTour({ server: node, node, role: "member", isEmulated: false, steps });
}

type NamedTour = readonly [name: string, run: (kit: string) => Promise<boolean>];

const guestTours = (["bun", "deno"] as const).flatMap((runtime): NamedTour[] => [
  [`wine-${runtime}-device`, (kit) => tourWithWine(kit, runtime, "device")],
  [`wine-${runtime}-server`, (kit) => tourWithWine(kit, runtime, "member")],
  [`arm64-${runtime}-4k`, (kit) => tourOnArm64(kit, runtime, "4k")],
  [`arm64-${runtime}-16k`, (kit) => tourOnArm64(kit, runtime, "16k")],
]);
const tours = [["linux-without-proc", tourWithoutProc] as const, ...guestTours].filter(([name]) =>
  words.length === 0 || words.some((word) => name.includes(word))
);
if (process.getuid?.() !== 0 || tours.length === 0) {
  console.error("Usage, as root: deno task test:platforms [--step NAME]... [wine|arm64|bun|deno|device|16k]...");
  process.exit(2);
}
process.chdir(PROJECT);
for (const [name, run] of tours) {
  console.log(`The tour ${name}:`);
  await using kit = await tempFolder();
  if (!await run(kit.path)) process.exitCode = 1;
}
