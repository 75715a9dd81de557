/** Implements the library's `startNode`, which runs a node inside the calling process. */
import { existsSync } from "node:fs";
import { STDERR, writeStdio } from "../../runtime/stdio.ts";
import { resolveHttpOptions } from "../resolve_config.ts";
import { type StartedNode, startFromConfig, startFromOptions } from "../start.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { type HttpServer, startHttp } from "../../http/server.ts";
import { createLog } from "../../runtime/logger.ts";
import type { Log, Runtime } from "../../core/runtime_interface.ts";
import { completeError } from "../../core/suggested_commands.ts";
import { completeLog } from "../../state/remedies.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import {
  buildConfig,
  selectDurations,
  translateError,
  translateLog,
  validateOptionNames,
} from "./options_to_config.ts";
import { resolveDatabasePaths } from "../../state/database_paths.ts";
import type { Node } from "./node_interface.ts";
import type { StartOptions } from "./options.ts";
import { createPublicNode } from "./public_node.ts";

/** The key of the databases on which this process runs a node. They are global, because a hot reload resets modules. */
const DATABASES_IN_USE = Symbol.for("marmot.databasesInUse");

/**
 * Starts a node that replicates a database, as in `await startNode({ dbPath: "app.db" })`. Start one node per database,
 * and stop it before the program exits.
 * @throws MarmotError if the options are invalid or the node cannot start
 */
export async function startNode(options: StartOptions): Promise<Node> {
  let http: HttpServer | undefined;
  let unregister: (() => void) | undefined;
  const release = async () => {
    unregister?.();
    unregister = undefined;
    await http?.close();
  };
  try {
    validateOptionNames(options);
    requireFilePath(options.dbPath);
    unregister = registerDatabase(options.dbPath);
    const log = completeLog(translateLog(options.log ?? createStderrLog()), options);
    const runtime = options.runtime ?? systemRuntime(log);
    http = await startHttpIfConfigured(options);
    const started = await start(options, runtime);
    http?.attachNode(started);
    return createPublicNode(started, options, runtime, release);
  } catch (error) {
    await release();
    throw translateError(completeError(error, options));
  }
}

/** SQLite libraries give these names a special meaning, so the application would use another database. */
function requireFilePath(dbPath: string): void {
  if (!/^(:memory:$|file:)/.test(dbPath) || existsSync(dbPath)) return;
  const remedy = "Set dbPath to the path of a database file, not to a URI or an in-memory database.";
  throw new MarmotError(`Cannot replicate ${JSON.stringify(dbPath)}: it is not a path. ${remedy}`, EXIT.usage);
}

/** Without this check, the node's lock would report another process. Returns the function that ends the registration. */
function registerDatabase(path: string): () => void {
  const { dbPath } = resolveDatabasePaths(path);
  const inUse = (globalThis as { [DATABASES_IN_USE]?: Set<string> })[DATABASES_IN_USE] ??= new Set();
  if (inUse.has(dbPath)) {
    throw new MarmotError(
      `Cannot start on ${dbPath}: this process already runs a node on it. Use that node, or await its stop() first. ` +
        "To keep a node across hot reloads, store it in globalThis.",
      EXIT.conflict,
    );
  }
  inUse.add(dbPath);
  return () => void inUse.delete(dbPath);
}

/** Starts the HTTP server if one is configured. As with the CLI, it responds while the node is still starting. */
async function startHttpIfConfigured({ dbPath, http, httpTokenFile }: StartOptions): Promise<HttpServer | undefined> {
  if (http === undefined) return undefined;
  const address = resolveHttpOptions(buildConfig({ dbPath, http, httpTokenFile }));
  return address && await startHttp(address);
}

function createStderrLog(): Log {
  return createLog({ format: "text", level: "warn", colors: false, write: (line) => writeStdio(STDERR, line) });
}

function start(options: StartOptions, runtime: Runtime): Promise<StartedNode> {
  const { connect, create = true, snapshots } = options;
  if (connect !== undefined) return startFromOptions({ ...options, connect, runtime });
  return startFromConfig({
    given: buildConfig(options),
    reconfigure: (memberFlags) => buildConfig(options, memberFlags),
    overrides: { ...selectDurations(options), create, snapshots },
    runtime,
    signal: options.signal ?? new AbortController().signal,
  });
}
