/** Bundles the source and compiles it with Deno or Bun into an executable that embeds nats-server. */
import { execFile } from "node:child_process";
import { createHash } from "node:crypto";
import { access, copyFile, mkdir, readFile, rename, rm, writeFile } from "node:fs/promises";
import { dirname, join, resolve } from "node:path";
import process, { env } from "node:process";
import { promisify, stripVTControlCharacters } from "node:util";
import { constants, zstdCompressSync } from "node:zlib";
import { NATS_SERVER_VERSION } from "../../src/broker/server/find_binary.ts";
import type { ThreadName } from "../../src/runtime/threads.ts";
import { BUN_VERSION, bunProgram } from "../test_runtimes.ts";
import { bundleInChunks } from "./bundle.ts";
import { FailedCheckError } from "./check.ts";
import { isNative, type RuntimeName, type Target } from "./targets.ts";

const COMPILE_TIMEOUT_MS = 600_000;
const OUTPUT_LIMIT_BYTES = 16 * 1024 * 1024;
const ZSTD_LEVEL = 9;
/** The bundler derives this name from cli.ts. */
const BUNDLE = "cli.js";

/** In the Bun executable, each thread has a bundle with the thread's name, which `defineThread` loads. */
const THREAD_MODULES: Readonly<Record<ThreadName, string>> = {
  gateway: "src/broker/gateway/tls_thread.ts",
  routes: "src/broker/autocluster/route_thread.ts",
  proxy: "src/parts/proxy/thread.ts",
  migration: "src/replication/migration/job_thread.ts",
  files: "src/sqlite/copy/file_tasks.ts",
  chunks: "src/snapshot/chunk_tasks.ts",
  backup: "src/parts/backup/sqlite/simultaneous_copy.ts",
};
/** The module of each bundle in the Bun executable. Bun takes the first for the program. */
const BUN_BUNDLES = new Map([
  [BUNDLE, "cli.ts"],
  ...Object.entries(THREAD_MODULES).map(([name, module]) => [`${name}.js`, module] as const),
]);

/** Embedded next to the bundle, where src/broker/server/bundled_binary.ts and src/http/dashboard.ts read them. */
const EMBEDDED_FILES = ["nats-server.zst", "nats-server.json", "page"];
const PAGE_FILES = ["dashboard.html", "dashboard.css", "dashboard.js"];

/**
 * The Deno executable has all permissions. It must start subprocesses, which are not sandboxed anyway, and with fewer
 * permissions SQLite cannot run VACUUM or open a database in /dev/shm.
 */
const PERMISSIONS = ["--allow-all", "--no-prompt"];

export interface Runtime {
  readonly name: RuntimeName;
  readonly version: string;
  readonly sqlite: string;
  /** The version of V8 or JavaScriptCore. */
  readonly engine: string;
  /** The path of the runtime's executable on this machine. */
  readonly program: string;
}

export interface EmbeddedAssets {
  readonly compressedNatsServer: Uint8Array;
  readonly natsServerRecord: { readonly version: string; readonly sha256: string };
}

class RuntimeDownloadError extends Error {
  constructor(version: string, readonly reason: string) {
    super([
      `Cannot compile with Deno ${version}: its runtime, denort, could not be downloaded (${reason}).`,
      "Set DENORT_BIN to a local copy, or build dist/marmot-bun with Bun, which comes from npm:",
      `  npx -y deno@${version} task build --runtime bun`,
    ].join("\n"));
  }
}

const run = promisify(execFile);

/**
 * Builds with the chosen runtime. Without a choice, uses Deno, or Bun if Deno cannot download its runtime or its
 * executable fails the check.
 */
export async function buildWithFallback<T>(
  chosen: RuntimeName | undefined,
  build: (name: RuntimeName) => Promise<T>,
  log: (line: string) => void,
): Promise<T> {
  try {
    return await build(chosen ?? "deno");
  } catch (error) {
    const cause = describeFallbackCause(error);
    if (chosen !== undefined || cause === undefined) throw error;
    log(`${cause} Building with Bun ${BUN_VERSION} instead.`);
    return await build("bun");
  }
}

function describeFallbackCause(error: unknown): string | undefined {
  if (error instanceof FailedCheckError) return `${error.report}\nDeno's executable does not work on this machine.`;
  // A mistake in DENORT_BIN produces the same error as a failed download.
  if (error instanceof RuntimeDownloadError && !env.DENORT_BIN) {
    return `Deno cannot download its runtime (${error.reason}).`;
  }
  return undefined;
}

/** Finds the runtime to compile with. If DENORT_BIN is set, prefers the Deno next to it, as versions must match. */
export async function findCompilerRuntime(name: RuntimeName): Promise<Runtime> {
  const program = name === "bun" ? await bunProgram() : await findDenoCompiler();
  const script = `import { DatabaseSync } from "node:sqlite"; import { versions } from "node:process";
    const [sqlite] = Object.values(new DatabaseSync(":memory:").prepare("SELECT sqlite_version()").get());
    console.log(JSON.stringify({ version: versions.${name}, sqlite, engine: versions.v8 ?? versions.webkit }));`;
  const { stdout } = await run(program, name === "bun" ? ["-e", script] : ["eval", "--quiet", script]);
  const found: Pick<Runtime, "version" | "sqlite" | "engine"> = JSON.parse(stdout);
  if (name === "bun" && found.version !== BUN_VERSION) {
    throw new Error(`Cannot build: expected Bun ${BUN_VERSION}, found ${found.version}.`);
  }
  return { name, program, ...found };
}

async function findDenoCompiler(): Promise<string> {
  const denort = env.DENORT_BIN;
  if (denort === undefined || denort === "") return process.execPath;
  const sibling = join(dirname(resolve(denort)), process.platform === "win32" ? "deno.exe" : "deno");
  return await access(sibling).then(() => sibling, () => process.execPath);
}

/**
 * Compiles the executable and moves it to `output`.
 * @param staging A dedicated directory, which is emptied first. Only its contents end up in the executable.
 */
export async function compile(
  runtime: Runtime,
  target: Target,
  assets: EmbeddedAssets,
  staging: string,
  output: string,
): Promise<void> {
  await stage(runtime.name, assets, staging);
  // Compile under the final name, because Bun includes it in messages.
  const executableName = target.platform === "win32" ? "marmot.exe" : "marmot";
  const args = runtime.name === "deno" ? denoArguments(target, executableName) : bunArguments(target, executableName);
  const options = { cwd: staging, timeout: COMPILE_TIMEOUT_MS, maxBuffer: OUTPUT_LIMIT_BYTES };
  await run(runtime.program, args, options).catch((error: { stderr?: string; message: string }) => {
    throw createCompileError(runtime, error.stderr || error.message);
  });
  await rename(join(staging, executableName), output);
  await rm(staging, { recursive: true });
}

/** Fills `staging` with the bundle and the files that it reads, and returns the path of the main module. */
export async function stage(runtime: RuntimeName, assets: EmbeddedAssets, staging: string): Promise<string> {
  await rm(staging, { recursive: true, force: true });
  await mkdir(staging, { recursive: true });
  // With code splitting, each command loads only its own chunks, and modules need no lazy wrappers that hide their
  // constants from V8. This saves 7% of CPU time per row. Bun's compiler would merge the chunks again.
  if (runtime === "deno") await bundleInChunks(staging);
  else await bundleForBun(staging);
  await writeFile(join(staging, "nats-server.zst"), assets.compressedNatsServer);
  await writeFile(join(staging, "nats-server.json"), JSON.stringify(assets.natsServerRecord));
  await mkdir(join(staging, "page"));
  for (const name of PAGE_FILES) await copyFile(join("src", "http", "page", name), join(staging, "page", name));
  return join(staging, BUNDLE);
}

export async function loadAssets(natsServer: string): Promise<EmbeddedAssets> {
  const bytes = await readFile(natsServer);
  return {
    compressedNatsServer: zstdCompressSync(bytes, { params: { [constants.ZSTD_c_compressionLevel]: ZSTD_LEVEL } }),
    natsServerRecord: { version: NATS_SERVER_VERSION, sha256: createHash("sha256").update(bytes).digest("hex") },
  };
}

async function bundleForBun(staging: string): Promise<void> {
  for (const [bundle, module] of BUN_BUNDLES) {
    await run(process.execPath, ["bundle", "--quiet", "--platform=deno", `--output=${join(staging, bundle)}`, module]);
  }
}

/**
 * V8 heap settings: the semi-space size of the young generation in MB, and how much the old generation grows between
 * collections. V8's defaults use a third more memory with a large backlog. With a smaller young generation, batches
 * survive into the old one: at 2 MB, the receiver used 20 to 25% more CPU per row and up to 35 MB more memory.
 * Concurrent sweeping keeps freed buffers in the process longer, which costs about 15 MB at full speed.
 * Pretenuring allocates decoded rows in the old generation once a backlog has outlived a collection. Parallel
 * scavenging competes with the application for cores. Together they cost the receiver about 10% more CPU per row.
 * By default, V8 starts to mark a small heap long before its limit, so the buffers of an upload cause one full collection
 * after another. `buffer_collector.ts` needs access to the collector.
 */
export const V8_HEAP_FLAGS: string = "--v8-flags=--max-semi-space-size=8,--heap-growing-percent=50," +
  "--no-concurrent-array-buffer-sweeping,--no-allocation-site-pretenuring,--no-parallel-scavenge," +
  "--incremental-marking-hard-trigger=100,--expose-gc";

/** The code cache is disabled, because it would be a file with a predictable name in the shared temporary directory. */
export const DENO_RUN_FLAGS: readonly string[] = [
  ...["--quiet", "--no-check", "--no-config", "--no-lock", "--no-code-cache"],
  V8_HEAP_FLAGS,
  ...PERMISSIONS,
];

function denoArguments(target: Target, executableName: string): string[] {
  if (target.deno === undefined) {
    throw new Error(`Cannot compile for ${target.name}: Deno has no runtime for it. Use --runtime bun.`);
  }
  const cross = isNative(target) ? [] : ["--target", target.deno];
  const include = EMBEDDED_FILES.flatMap((name) => ["--include", name]);
  return ["compile", ...DENO_RUN_FLAGS, ...cross, ...include, "--output", executableName, BUNDLE];
}

function bunArguments(target: Target, executableName: string): string[] {
  // Without bytecode, each command and each thread first parses its whole bundle, which takes a quarter of a
  // second and several megabytes. The top level is enough to avoid that, and all functions would add 17 MB to the file.
  // A build for another platform keeps that cost, because nothing tests its bytecode.
  const platform = isNative(target) ? ["--bytecode", "--bytecode-depth=0", "--format=esm"] : [`--target=${target.bun}`];
  // By default, the executable would load these files from its working directory.
  const noAutoload = ["dotenv", "bunfig", "tsconfig", "package-json"].map((name) => `--no-compile-autoload-${name}`);
  const include = EMBEDDED_FILES.flatMap((name) => ["--asset", name]);
  const bundles = ["--define", "HAS_THREAD_BUNDLES=true", ...BUN_BUNDLES.keys()];
  return ["build", "--compile", ...noAutoload, ...platform, ...include, "--outfile", executableName, ...bundles];
}

export function createCompileError({ name, version }: Pick<Runtime, "name" | "version">, stderr: string): Error {
  const output = stripVTControlCharacters(stderr).replace(/^Stack backtrace:.*/ms, "").trim();
  if (name === "deno" && /denort|download|dns error|error sending request/i.test(output)) {
    const cause = output.split("\n").at(-1)!.replace(/^\s*(\d+|error)?:? */, "");
    return new RuntimeDownloadError(version, cause);
  }
  return new Error(`Cannot compile with ${name} ${version}: ${output}`);
}
