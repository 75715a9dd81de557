/**
 * Installs the third-party applications that tests use into the user's cache, and prints their locations.
 *
 *     deno run --allow-all scripts/applications.ts
 *
 * - From PyPI: Django, Alembic, and linters for container files, Python and shell scripts.
 * - From npm: Knex, Drizzle, Sequelize and better-sqlite3, plus Node if the version in PATH is too old.
 * - From its Go module: PocketBase.
 * - From conda-forge, using micromamba: old sqlite3 shells and Helm.
 *
 * Versions and digests are pinned in tests/applications/.
 */
import { execFile } from "node:child_process";
import { createHash } from "node:crypto";
import { access, copyFile, mkdir, readFile, rename, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { arch, env, pid, platform, stderr, stdout } from "node:process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { getCacheDirectory } from "../src/broker/server/find_binary.ts";

const INSTALL_TIMEOUT_MS = 900_000;
/** better-sqlite3 crashes on older Node versions. */
const MIN_NODE_VERSION = 22;
/** These package sets need npm's optional dependencies, which include platform-specific packages and Node. */
const NEEDS_OPTIONAL = ["schema_tools"];

/** The oldest SQLite that applications may use, and the release series of RHEL 9 and Debian 11. */
export const OLD_SQLITE_VERSIONS = ["3.9.2", "3.34.0"] as const;

/** Describes how to run an installed application. */
export interface Installed {
  /** The interpreter or executable. */
  readonly program: string;
  /** The environment variables that the program needs to find the application's packages. */
  readonly env: Readonly<Record<string, string>>;
}

const run = promisify(execFile);

/**
 * Installs a set of packages for the Python in PATH.
 * @throws Error if Python or a package is unavailable.
 */
export async function ensurePython(
  name: "django" | "alembic" | "linters" | "optuna" | "huey",
  log: (line: string) => void,
): Promise<Installed> {
  const pins = fileURLToPath(new URL(`../tests/applications/${name}/requirements.txt`, import.meta.url));
  // python3 in PATH may be a shim that searches for the interpreter on every start, so resolve the real path once.
  const versionScript = "import sys; print('%d.%d' % sys.version_info[:2], sys.executable)";
  const [, version, program = "python3"] = /^(\S+) (.+)/.exec((await run("python3", ["-c", versionScript])).stdout) ??
    [];
  const folder = await installOnce(`${name}-python${version}`, [pins], log, async (target) => {
    const options = [
      "--quiet",
      "--disable-pip-version-check",
      "--no-input",
      "--retries=1",
      "--require-hashes",
      "--no-deps",
    ];
    await runInstaller([program, "-m", "pip", "install", ...options, "--target", target, "-r", pins]);
  });
  return { program, env: { PYTHONPATH: folder, PYTHONDONTWRITEBYTECODE: "1" } };
}

/**
 * Installs better-sqlite3 with either Knex, or Drizzle and Sequelize, and selects a Node that can run them.
 * @throws Error if npm, a package or a suitable Node is unavailable.
 */
export async function ensureNpm(name: "knex" | "schema_tools", log: (line: string) => void): Promise<Installed> {
  const hasRecentNode = await readNodeMajorVersion().then((major) => major >= MIN_NODE_VERSION, () => false);
  const pins = ["package.json", "package-lock.json"].map((file) => {
    return fileURLToPath(new URL(`../tests/applications/${name}/${file}`, import.meta.url));
  });
  const folder = await installOnce(hasRecentNode ? name : `${name}-with-node`, pins, log, async (target) => {
    const [from, lock] = pins;
    await copyFile(from ?? "", join(target, "package.json"));
    await copyFile(lock ?? "", join(target, "package-lock.json"));
    const options = [
      "--ignore-scripts",
      "--fetch-retries=1",
      "--no-audit",
      "--no-fund",
      ...(hasRecentNode && !NEEDS_OPTIONAL.includes(name) ? ["--omit=optional"] : []),
    ];
    await runInstaller(["npm", "ci", "--prefix", target, ...options]);
  });
  const modules = join(folder, "node_modules");
  const program = hasRecentNode ? "node" : join(modules, `node-${platform}-${arch}`, "bin", "node");
  if (!hasRecentNode && !await exists(program)) {
    throw new Error(`Cannot run ${name}: PATH has no Node ${MIN_NODE_VERSION} or newer.`);
  }
  return { program, env: { NODE_PATH: modules } };
}

/**
 * Returns the path of a Node that can run Marmot. It is installed with the schema tools.
 * @throws Error if the installation fails.
 */
export async function ensureNode(log: (line: string) => void): Promise<string> {
  const { env: { NODE_PATH = "" } } = await ensureNpm("schema_tools", log);
  return join(NODE_PATH, `node-${platform}-${arch}`, "bin", "node");
}

/**
 * Builds PocketBase from its Go module.
 * @throws Error if Go or the module is unavailable.
 */
export async function ensurePocketBase(log: (line: string) => void): Promise<Installed> {
  const sources = ["go.mod", "go.sum", "main.go"].map((file) => {
    return fileURLToPath(new URL(`../tests/applications/pocketbase/${file}`, import.meta.url));
  });
  const folder = await installOnce("pocketbase", sources, log, async (target) => {
    for (const source of sources) await copyFile(source, join(target, basename(source)));
    await runInstaller(["go", "-C", target, "build", "-o", "pocketbase", "."]);
  });
  return { program: join(folder, "pocketbase"), env: {} };
}

/** Installs the sqlite3 shell of one of OLD_SQLITE_VERSIONS. @throws Error if micromamba or the package is unavailable */
export function ensureSqlite(version: string, log: (line: string) => void): Promise<Installed> {
  return ensureCondaPackage(`sqlite-${version}`, `old_sqlite/${version}.txt`, "sqlite3", log);
}

/** Installs Helm. @throws Error if micromamba or the package is unavailable */
export function ensureHelm(log: (line: string) => void): Promise<Installed> {
  return ensureCondaPackage("helm", "helm/conda.txt", "helm", log);
}

/** @param pinFile the list of packages, relative to tests/applications/ */
async function ensureCondaPackage(
  name: string,
  pinFile: string,
  program: string,
  log: (line: string) => void,
): Promise<Installed> {
  const pins = fileURLToPath(new URL(`../tests/applications/${pinFile}`, import.meta.url));
  const folder = await installOnce(name, [pins], log, async (target) => {
    const options = ["--quiet", "--yes", "--override-channels", "--channel", "conda-forge"];
    await runInstaller(["micromamba", "create", ...options, "--prefix", join(target, "env"), "--file", pins]);
  });
  return { program: join(folder, "env", "bin", program), env: {} };
}

async function readNodeMajorVersion(): Promise<number> {
  const { stdout: version } = await run("node", ["--version"]);
  return Number(/^v(\d+)/.exec(version)?.[1]);
}

/**
 * Returns the cache directory for an application and its pinned versions, installing it if necessary. `install` writes
 * to a temporary directory that is renamed on success, so a partial installation is never used.
 */
export async function installOnce(
  name: string,
  pins: readonly string[],
  log: (line: string) => void,
  install: (target: string) => Promise<void>,
): Promise<string> {
  const digest = createHash("sha256");
  for (const file of pins) digest.update(await readFile(file));
  const folder = join(
    getCacheDirectory() ?? tmpdir(),
    "marmot",
    "test-applications",
    `${name}-${digest.digest("hex").slice(0, 12)}`,
  );
  if (await exists(folder)) return folder;
  log(`installing ${name} into ${folder}`);
  const target = `${folder}.${pid}`;
  await rm(target, { recursive: true, force: true });
  await mkdir(target, { recursive: true });
  try {
    await install(target);
    // Another test process may have completed the same installation first.
    await rename(target, folder).catch(async (error) => {
      if (!await exists(folder)) throw error;
    });
  } finally {
    await rm(target, { recursive: true, force: true });
  }
  return folder;
}

function exists(path: string): Promise<boolean> {
  return access(path).then(() => true, () => false);
}

export async function runInstaller([program = "", ...args]: readonly string[], cwd?: string): Promise<void> {
  // On Windows, npm is a script and requires a shell.
  const options = { cwd, env, timeout: INSTALL_TIMEOUT_MS, shell: platform === "win32" };
  await run(program, args, options).catch((error: { stderr?: string; message: string }) => {
    const errorLines = error.stderr?.split("\n").filter((line) => /^(ERROR:|npm error) ?\S/.test(line)).slice(0, 3)
      .join(" ");
    const reason = errorLines || error.message;
    throw new Error(`${program} ${args.slice(0, 3).join(" ")} failed: ${reason}`);
  });
}

if (import.meta.main) {
  const log = (line: string) => void stderr.write(`${line}\n`);
  for (
    const { program, env: variables } of [
      await ensurePython("django", log),
      await ensurePython("alembic", log),
      await ensurePython("linters", log),
      await ensureNpm("knex", log),
      await ensureNpm("schema_tools", log),
      await ensurePocketBase(log),
      await ensureHelm(log),
      ...await Array.fromAsync(OLD_SQLITE_VERSIONS, (version) => ensureSqlite(version, log)),
    ]
  ) {
    stdout.write(`${program} ${JSON.stringify(variables)}\n`);
  }
}
