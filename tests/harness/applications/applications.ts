/**
 * Provides the third-party applications that tests run against Marmot. scripts/applications.ts installs them once per
 * user. Each `have…` function returns undefined if the application is unavailable and the test was skipped.
 */
import { join } from "node:path";
import { execPath } from "node:process";
import {
  ensureHelm,
  ensureNpm,
  ensurePocketBase,
  ensurePython,
  ensureSqlite,
  type Installed,
} from "../../../scripts/applications.ts";
import { bunProgram } from "../../../scripts/test_runtimes.ts";
import { App } from "./app.ts";
import { Cluster, TestNode } from "../processes/cluster.ts";
import { startNatsServer } from "../servers/nats.ts";
import { runProgram } from "../runner/process.ts";
import { RUNTIME } from "../runner/runtime.ts";
import { haveProgram, type SkippableTest, skipTest } from "../runner/skip.ts";
import { type TempFolder, tempFolder } from "../runner/tmp.ts";

/** Allows for a slow start on a busy machine, plus the 60 seconds that an application may wait for a lock. */
const RUN_TIMEOUT_MS = 150_000;

export type { Installed };

/** Provides Python with Django. */
export function haveDjango(context: SkippableTest): Promise<Installed | undefined> {
  return installOrSkip(context, "Django", () => ensurePython("django", () => {}));
}

/** Provides Python with Alembic and SQLAlchemy. */
export function haveAlembic(context: SkippableTest): Promise<Installed | undefined> {
  return installOrSkip(context, "Alembic", () => ensurePython("alembic", () => {}));
}

/** Provides the linters for container files, Python and shell scripts. `runLinter` runs them. */
export function haveLinters(context: SkippableTest): Promise<Installed | undefined> {
  return installOrSkip(
    context,
    "hadolint, check-jsonschema, kubernetes-validate, Ruff and ShellCheck",
    () => ensurePython("linters", () => {}),
  );
}

/** Returns a linter's output. Throws if it finds a problem. */
export function runLinter(linters: Installed, name: string, args: readonly string[], cwd: string): Promise<string> {
  return runInstalled({ ...linters, program: join(linters.env.PYTHONPATH!, "bin", name) }, args, { cwd });
}

export function haveHelm(context: SkippableTest): Promise<Installed | undefined> {
  return installOrSkip(context, "Helm", () => ensureHelm(() => {}));
}

/** Provides Node.js with Knex and better-sqlite3. */
export function haveKnex(context: SkippableTest): Promise<Installed | undefined> {
  return installOrSkip(context, "Knex with better-sqlite3", () => ensureNpm("knex", () => {}));
}

/** Provides Node.js with Drizzle, Sequelize and better-sqlite3. */
export function haveSchemaTools(context: SkippableTest): Promise<Installed | undefined> {
  return installOrSkip(context, "Drizzle and Sequelize", () => ensureNpm("schema_tools", () => {}));
}

/** Provides the PocketBase executable. */
export function havePocketBase(context: SkippableTest): Promise<Installed | undefined> {
  return installOrSkip(context, "PocketBase", () => ensurePocketBase(() => {}));
}

/** Provides the sqlite3 shell of an old SQLite version. */
export function haveSqlite(context: SkippableTest, version: string): Promise<Installed | undefined> {
  return installOrSkip(context, `SQLite ${version}`, () => ensureSqlite(version, () => {}));
}

/** Provides Bun, even if the test runs on Deno. */
export function haveBun(context: SkippableTest): Promise<Installed | undefined> {
  return installOrSkip(
    context,
    "Bun",
    async () => ({ program: RUNTIME === "bun" ? execPath : await bunProgram(), env: {} }),
  );
}

async function installOrSkip(
  context: SkippableTest,
  name: string,
  ensure: () => Promise<Installed>,
): Promise<Installed | undefined> {
  if (!await haveProgram(context, ["python3", "--version"])) return undefined;
  try {
    return await ensure();
  } catch (error) {
    skipTest(context, `${name} is not available: ${error instanceof Error ? error.message : error}`);
    return undefined;
  }
}

/** Runs an installed program and returns its stdout. If it fails, rejects with all of its output. */
export async function runInstalled(
  { program, env }: Installed,
  args: readonly string[],
  options: { cwd?: string; env?: Record<string, string>; input?: string } = {},
): Promise<string> {
  const result = await runProgram([program, ...args], {
    ...options,
    env: { ...env, ...options.env },
    timeoutMs: RUN_TIMEOUT_MS,
  });
  if (result.code === 0) return result.stdout;
  throw new Error(`${program} ${args.join(" ")}: ${JSON.stringify(result)}\n${result.stdout}\n${result.stderr}`);
}

/**
 * Creates a cluster without starting Marmot or creating any tables, so that the application can set up the databases.
 */
export async function createEmptyCluster(count: number, args: readonly string[] = []): Promise<Cluster> {
  const folder = await tempFolder();
  const server = await startNatsServer();
  const nodes: TestNode[] = [];
  for (const name of "abcdefgh".slice(0, count)) nodes.push(await createEmptyNode(name, folder, server.url, args));
  return new Cluster(nodes, server, folder);
}

async function createEmptyNode(
  name: string,
  folder: TempFolder,
  url: string,
  args: readonly string[],
): Promise<TestNode> {
  const path = folder.file(`${name}.db`);
  return new TestNode(name, path, await App.start(path), ["--nats-url", url, ...args], false);
}
