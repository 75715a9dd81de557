#!/usr/bin/env -S deno run --allow-all
/**
 * The command-line entry point: parses the arguments, loads the configuration, runs one command and prints its result.
 * Only this file exits the process. Commands import their modules on demand, because loading all modules takes several
 * times as long as running `marmot status`.
 */
import { existsSync } from "node:fs";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import type { Asking } from "./src/cli/commands/nodes.ts";
import type { Application } from "./src/cli/commands/run_child.ts";
import { type Invocation, parseArguments } from "./src/cli/args/parse.ts";
import { STDERR, STDOUT, writeNow } from "./src/runtime/stdio.ts";
import {
  httpOf,
  type ReadConfig,
  readConfig,
  requireDatabase,
  requireDatabaseBesides,
  storeOf,
} from "./src/app/resolve_config.ts";
import { EXIT, type ExitCode, MarmotError } from "./src/core/errors.ts";
import type { HttpServer } from "./src/http/server.ts";
import { createLog } from "./src/runtime/logger.ts";
import type { Log } from "./src/core/runtime_interface.ts";
import { systemRuntime } from "./src/runtime/system_runtime.ts";

/** The process is forced to exit if a graceful shutdown takes longer than this. */
const STOP_TIMEOUT_MS = 2_000;
/**
 * Signals within this window count as one. A signal sent to the process group arrives twice, directly and through `deno
 * task`, faster than a person can repeat it.
 */
const SAME_STOP_MS = 500;

const WATCH_MS = 2_000;
const CLEAR_SCREEN = "\x1b[2J\x1b[H";

const SURROUNDINGS = { variables: process.env, directory: process.cwd() };

function print(text: string): void {
  writeNow(STDOUT, text.endsWith("\n") ? text : `${text}\n`);
}

function complain(text: string): void {
  writeNow(STDERR, `marmot: ${text}\n`);
}

async function main(): Promise<number> {
  const invocation = parseArguments(process.argv.slice(2));
  if (invocation.command === "help") print(invocation.text);
  else if (invocation.command === "version") print((await import("./src/cli/commands/version.ts")).versionText());
  else if (invocation.command === "config" && invocation.template) {
    print((await import("./src/config/print.ts")).printTemplate());
  } else return await perform(invocation, await readConfig(invocation.flags, SURROUNDINGS));
  return EXIT.ok;
}

type Configured = Exclude<Invocation, { command: "help" | "version" }>;

async function perform(invocation: Configured, read: ReadConfig): Promise<number> {
  const log = makeLog(read);
  if (invocation.command === "run") return await run(invocation, read, log);
  for (const warning of read.warnings) complain(warning);
  if (invocation.command === "config") {
    print((await import("./src/config/print.ts")).printConfig(read));
    return EXIT.ok;
  }
  return await ofStore(invocation, read, log) ?? await ofCluster(invocation, read, log) ??
    await ofDatabase(invocation, read, log);
}

/** Returns the JSON formatter if --json was given, or undefined for text output. */
function textOf(invocation: Configured): ((value: unknown) => string) | undefined {
  return "json" in invocation && invocation.json ? toJson : undefined;
}

/** Runs a command that needs no local database. Returns undefined for all other commands. */
async function ofStore(invocation: Configured, read: ReadConfig, log: Log): Promise<ExitCode | undefined> {
  switch (invocation.command) {
    case "snapshots": {
      const { snapshots, snapshotsOfBroker } = await import("./src/cli/commands/snapshots.ts");
      const kept = read.config.store === undefined
        ? await snapshotsOfBroker(read, log, stopSignal(log), textOf(invocation))
        : undefined;
      print(kept ?? await snapshots(await storeAndSignal(read, log), textOf(invocation)));
      return EXIT.ok;
    }
    case "restore": {
      if (invocation.cluster && !invocation.list) return undefined;
      const { moments, restore } = await import("./src/cli/commands/snapshots.ts");
      const context = await storeAndSignal(read, log);
      const { text, exitCode } = invocation.list
        ? { text: await moments(context), exitCode: EXIT.ok }
        : await restore(context, invocation);
      print(text);
      return exitCode;
    }
    case "clone": {
      // Without a source database, the clone is downloaded from the cluster.
      if (read.config.natsUrl.length === 0) {
        requireDatabaseBesides(
          read,
          invocation.to,
          "a source and a destination database, as in `marmot clone my.db other.db`",
        );
      }
      if (read.config.dbPath !== undefined) return undefined;
      const signal = stopSignal(log);
      const { cloneOfCluster } = await import("./src/cli/commands/snapshots.ts");
      print(await cloneOfCluster(read, invocation.to, log, signal));
      return EXIT.ok;
    }
  }
}

/** Runs a command that involves other nodes. Returns undefined for all other commands. */
async function ofCluster(invocation: Configured, read: ReadConfig, log: Log): Promise<ExitCode | undefined> {
  const asking = () => ({
    effective: read,
    dbPath: requireDatabase(read),
    runtime: systemRuntime(log),
    signal: stopSignal(log),
  });
  switch (invocation.command) {
    case "join-command": {
      const { joinCommand } = await import("./src/app/join_info.ts");
      const { commands, notes } = joinCommand(read, requireDatabase(read));
      print(commands);
      for (const note of notes) writeNow(STDERR, `# ${note}\n`);
      return EXIT.ok;
    }
    case "invite": {
      if (invocation.list || invocation.revoke !== undefined) {
        print(await (await import("./src/cli/commands/invitations.ts")).manageInvitations(asking(), invocation.revoke));
        return EXIT.ok;
      }
      const { invite } = await import("./src/cli/commands/invite.ts");
      const { line, note } = await invite(read, requireDatabase(read), invocation, systemRuntime(log).clock);
      print(line);
      for (const more of note.split("\n")) writeNow(STDERR, `# ${more}\n`);
      return EXIT.ok;
    }
    case "nodes": {
      const { nodes } = await import("./src/cli/commands/nodes.ts");
      print(await nodes(asking(), textOf(invocation)));
      return EXIT.ok;
    }
    case "schema": {
      const { schema } = await import("./src/cli/commands/schema.ts");
      print(await schema(asking(), invocation, textOf(invocation)));
      return EXIT.ok;
    }
    case "verify": {
      const { exitCodeOf, formatReport, verify } = await import("./src/cli/commands/verify.ts");
      const report = await verify(asking(), invocation, (line) => writeNow(STDERR, `# ${line}\n`));
      print(invocation.json ? toJson(report) : formatReport(report, requireDatabase(read)));
      return exitCodeOf(report);
    }
    case "forget": {
      requireDatabaseBesides(read, invocation.node, "a database and a node, as in `marmot forget my.db NODE`");
      const { forget } = await import("./src/cli/commands/forget.ts");
      print(await forget(asking(), invocation.node, invocation.force));
      return EXIT.ok;
    }
    case "cluster": {
      const { cluster } = await import("./src/cli/commands/cluster.ts");
      print(await cluster(asking(), invocation, (line) => writeNow(STDERR, `# ${line}\n`)));
      return EXIT.ok;
    }
    case "diagnose": {
      const { diagnose } = await import("./src/cli/commands/diagnose.ts");
      print(await diagnose(asking(), invocation.to, toJson));
      return EXIT.ok;
    }
    case "wait": {
      const { wait } = await import("./src/cli/commands/wait.ts");
      print(await wait(asking(), invocation));
      return EXIT.ok;
    }
    case "restore":
      return await restoreRunningCluster(asking(), invocation);
  }
}

async function restoreRunningCluster(
  context: Asking,
  invocation: Invocation & { command: "restore" },
): Promise<ExitCode> {
  const { restoreCluster } = await import("./src/cli/commands/restore_cluster.ts");
  const { requireStoreWriter } = await import("./src/cli/commands/store_writer.ts");
  const store = await storeOf(context.effective, SURROUNDINGS);
  await requireStoreWriter(context, store, false);
  const { text, exitCode } = await restoreCluster(context, store, invocation);
  print(text);
  return exitCode;
}

/** Runs a command that operates on the local database. */
async function ofDatabase(invocation: Configured, read: ReadConfig, log: Log): Promise<ExitCode> {
  const dbPath = requireDatabase(read);
  switch (invocation.command) {
    case "snapshot": {
      const { snapshot } = await import("./src/cli/commands/snapshots.ts");
      const { requireStoreWriter } = await import("./src/cli/commands/store_writer.ts");
      const { store, signal } = await storeAndSignal(read, log);
      const context = { effective: read, dbPath, runtime: systemRuntime(log), signal };
      await requireStoreWriter(context, store, invocation.force === true);
      print(await snapshot(dbPath, { store, log, signal }, textOf(invocation)));
      break;
    }
    case "verify-restore": {
      const { formatVerified, verifyRestore } = await import("./src/cli/commands/verify_restore.ts");
      const { store, signal } = await storeAndSignal(read, log);
      const verified = await verifyRestore({ dbPath, store, runtime: systemRuntime(log), signal });
      print(invocation.json ? toJson(verified) : formatVerified(verified, store));
      break;
    }
    case "status": {
      if (invocation.check) return await check(dbPath, invocation.json, log);
      const { formatStatus, readStatus } = await import("./src/state/status.ts");
      const show = async () => {
        const report = await readStatus(dbPath);
        print(invocation.json ? toJson(report) : formatStatus(report));
      };
      await (invocation.watch ? repeat(show, stopSignal(log)) : show());
      break;
    }
    case "clone": {
      const [{ clock }, signal] = [systemRuntime(log), stopSignal(log)];
      const { cloneDatabase } = await import("./src/backup/snapshot/clone.ts");
      const lane = async () => {
        const { laneOfClone } = await import("./src/cli/commands/clone_id_partition.ts");
        return await laneOfClone(read, dbPath, log, signal);
      };
      await cloneDatabase({ from: dbPath, to: invocation.to, log, clock, signal, lane });
      break;
    }
    case "ids": {
      const [{ formatIds }, ids] = await Promise.all([
        import("./src/cli/commands/ids.ts"),
        import("./src/node/admin/id_report.ts"),
      ]);
      const table = invocation.autoincrement;
      if (table === undefined) print(formatIds(ids.readIds(dbPath), dbPath));
      else {
        ids.makeAutoincrement(dbPath, table);
        print(
          `Table ${table} now uses AUTOINCREMENT. Run this command on every node so that their IDs cannot collide.`,
        );
      }
      break;
    }
    case "conflicts": {
      const { conflicts } = await import("./src/cli/commands/conflicts.ts");
      print(await conflicts(dbPath, invocation, toJson));
      break;
    }
    case "cleanup": {
      const { cleanUp } = await import("./src/node/admin/cleanup.ts");
      const { removed } = await cleanUp({ dbPath, force: invocation.force });
      print(removed.length === 0 ? "Nothing to remove." : removed.map((name) => `Removed ${name}`).join("\n"));
    }
  }
  return EXIT.ok;
}

/** Calls `show` periodically until `stop` is aborted. On a terminal, each output replaces the previous one. */
async function repeat(show: () => Promise<void>, stop: AbortSignal): Promise<void> {
  while (!stop.aborted) {
    if (process.stdout.isTTY) writeNow(STDOUT, CLEAR_SCREEN);
    await show();
    await sleep(WATCH_MS, undefined, { signal: stop }).catch(() => {/* An abort ends the loop. */});
  }
}

async function storeAndSignal(read: ReadConfig, log: Log) {
  return { store: await storeOf(read, SURROUNDINGS), log, signal: stopSignal(log) };
}

/** Implements `marmot status --check`. */
async function check(dbPath: string, json: boolean, log: Log): Promise<ExitCode> {
  const { checkHealth } = await import("./src/state/health_check.ts");
  const { report, wrong } = await checkHealth(dbPath, systemRuntime(log).clock, new AbortController().signal);
  if (json) {
    print(toJson(report));
    if (wrong !== undefined) complain(wrong);
  } else print(wrong ?? `${report.db} is replicating.`);
  return wrong === undefined ? EXIT.ok : EXIT.failure;
}

/** Runs a node and, if configured, its HTTP server and application. Returns the process exit code. */
async function run(
  { flags, program = [], once = false }: Invocation & { command: "run" },
  given: ReadConfig,
  log: Log,
): Promise<number> {
  for (const warning of given.warnings) log.warn(warning);
  const dbPath = requireDatabase(given);
  const application = program.length === 0 ? undefined : await applicationOf(program, log);
  const stop = application?.stop ?? stopSignal(log);
  let http: HttpServer | undefined;
  try {
    const address = await httpOf(given);
    if (address !== undefined) http = await (await import("./src/http/server.ts")).startHttp(address);
    const isNew = !given.config.create && !existsSync(dbPath);
    const { runNode } = await import("./src/cli/commands/run.ts");
    return await runNode({
      given,
      reconfigure: (memberFlags) => readConfig({ ...memberFlags, ...flags }, SURROUNDINGS),
      dbPath,
      log,
      stop,
      application,
      once,
      isNew,
      http,
    });
  } catch (error) {
    if (!(error instanceof MarmotError)) throw error;
    if (stop.aborted) return EXIT.ok;
    log.error(error.message);
    return error.exitCode;
  } finally {
    await http?.close();
  }
}

async function applicationOf(program: readonly string[], log: Log): Promise<Application> {
  const { Application } = await import("./src/cli/commands/run_child.ts");
  return new Application(program, log);
}

/**
 * Returns a signal that SIGTERM or SIGINT aborts. A second signal or a shutdown timeout exits the process immediately,
 * which also terminates the embedded broker.
 */
function stopSignal(log: Log): AbortSignal {
  const stop = new AbortController();
  let stoppedAt = 0;
  const force = (reason: string) => {
    log.warn("forcing exit", { reason });
    process.exit(EXIT.failure);
  };
  for (const name of ["SIGTERM", "SIGINT"] as const) {
    process.on(name, () => {
      const now = performance.now();
      if (stop.signal.aborted && now - stoppedAt < SAME_STOP_MS) return;
      if (stop.signal.aborted) return force(`received a second signal (${name})`);
      stoppedAt = now;
      log.info("stopping", { signal: name });
      setTimeout(() => force(`shutdown took more than ${STOP_TIMEOUT_MS} ms`), STOP_TIMEOUT_MS);
      stop.abort(new MarmotError(`Stopped by ${name}.`, EXIT.failure));
    });
  }
  return stop.signal;
}

function makeLog({ config }: ReadConfig): Log {
  const colors = process.stderr.isTTY === true && !process.env.NO_COLOR;
  return createLog({
    format: config.logFormat,
    level: config.logLevel,
    colors,
    write: (line) => writeNow(STDERR, line),
  });
}

/** Serializes a report. Bigints become strings, and undefined becomes null so that its key is not omitted. */
function toJson(value: unknown): string {
  return JSON.stringify(value, (_, element) => typeof element === "bigint" ? String(element) : element ?? null, 2);
}

async function end(): Promise<void> {
  try {
    process.exit(await main());
  } catch (error) {
    if (error instanceof MarmotError) {
      complain(error.message);
      process.exit(error.exitCode);
    }
    complain(`unexpected failure: ${error instanceof Error ? error.stack ?? error.message : error}`);
    process.exit(EXIT.failure);
  }
}

await end();
