/** Starts `marmot run` or `serve`. Signals are handled before the node's modules are loaded, which takes a while. */
import { existsSync } from "node:fs";
import { readConfig, requireDatabase } from "../../app/resolve_config.ts";
import type { Flags } from "../../config/load.ts";
import type { Config } from "../../config/options.ts";
import { keepStore } from "../../app/saved_settings.ts";
import { withServeDefaults } from "../../config/serve_defaults.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { toPermissionError } from "../../runtime/permissions.ts";
import { createStopSignal, ENVIRONMENT } from "../commands/context.ts";
import { GracePeriod } from "./grace_period.ts";
import { ignoreControlSignals } from "./control_signals.ts";
import { createCommandLog, type Report } from "../commands/output.ts";
import { Application } from "./application.ts";
import { BACKUP_STOP_TIMEOUT_MS, DEPARTURE_TIMEOUT_MS, LEAVE_MS } from "../../core/defaults.ts";
import { loadBackup, loadProxy, loadSite, loadUploads } from "../../app/parts.ts";

interface RunRequest {
  /** The site's databases after the main one. */
  readonly databases?: readonly string[];
  /** The application to run alongside the node, unless it is empty. */
  readonly program: readonly string[];
  /** Only one of the requesting nodes runs the application. */
  readonly once: boolean;
  /** The application runs on one node at a time, which holds the write lease. */
  readonly exclusive: boolean;
  /** The application is started again when it exits. */
  readonly restart?: boolean;
}

/** How long a stopping proxy waits for running requests, unless --proxy-max-hold allows longer ones. */
const MIN_DRAIN_MS = 30_000;

/** Takes from the configuration what the command line omits. @throws MarmotError (usage) */
function completeRequest(request: RunRequest, config: Config): Required<RunRequest> {
  const { once, restart = false, databases = config.databases } = request;
  const program = request.program.length > 0 ? request.program : config.command;
  const exclusive = request.exclusive || (config.exclusive && !once);
  if (exclusive && program.length === 0) {
    throw new MarmotError("Cannot use exclusive without a command. Set command, or put one after --.", EXIT.usage);
  }
  return { program, once, exclusive, restart, databases };
}

/** A joining node or a standby may need its parts only much later, when an upgrade has replaced the package. */
async function preloadParts({ files, proxy, store }: Config): Promise<void> {
  if (files.length > 0) await loadUploads();
  if (proxy !== undefined) await loadProxy();
  if (store !== undefined) await loadBackup();
}

/** Runs a node and, if configured, its HTTP server and application. All output goes to the log. */
export async function run(
  flags: Flags,
  request: RunRequest,
  command: "run" | "serve",
): Promise<Report> {
  const reconfigure = async (memberFlags: Flags) => {
    const loaded = await readConfig({ ...memberFlags, ...flags }, ENVIRONMENT);
    return command === "serve" ? withServeDefaults(loaded) : loaded;
  };
  const given = await reconfigure({});
  const log = createCommandLog(given);
  for (const warning of given.warnings) log.warn(warning);
  const dbPath = requireDatabase(given);
  const { program, once, exclusive, restart, databases } = completeRequest(request, given.config);
  const hasProxy = given.config.proxy !== undefined;
  // Gunicorn, Puma and PHP-FPM would report their own start and stop to systemd as those of the service.
  const env = hasProxy || restart ? { NOTIFY_SOCKET: undefined } : {};
  const application = program.length === 0 ? undefined : new Application(program, log, env);
  if (application === undefined) ignoreControlSignals();
  const drainMs = Math.max(MIN_DRAIN_MS, given.config.proxyMaxHold);
  const backupMs = keepStore(given).effective.config.store === undefined ? 0 : BACKUP_STOP_TIMEOUT_MS;
  const departureMs = given.config.ephemeral ? DEPARTURE_TIMEOUT_MS : 0;
  const grace = new GracePeriod();
  const stop = application?.stop ??
    createStopSignal(log, backupMs + departureMs + (hasProxy ? drainMs + LEAVE_MS : 0), grace);
  const isNew = !given.config.create && !existsSync(dbPath);
  const { runNode } = await import("./run.ts");
  const isSite = command === "serve" || databases.length > 0 || given.config.files.length > 0;
  const site = isSite || hasProxy ? await loadSite() : undefined;
  await preloadParts(given.config);
  (await import("../../host/requirements.ts")).requireMainDatabase(dbPath);
  const auxiliaries = site?.listAuxiliaries(dbPath, databases) ?? [];
  if (command === "serve" && !hasProxy && !once && !exclusive && !given.config.readOnly) {
    log.warn(
      "without --proxy, no write is protected: writes on two nodes can conflict, and a lost machine loses its last ones",
    );
  }
  const options = {
    given,
    reconfigure,
    overrides: { usesLease: hasProxy || exclusive, useGracePeriod: grace.use },
    dbPath,
    auxiliaries,
    isSite,
    joinCommand: site?.formatJoinCommand({ command, databases, exclusive, restart, program }, flags, given),
    log,
    stop,
    grace,
    application,
    once,
    exclusive,
    restart,
    isNew,
    drainMs,
  };
  const exitCode = await runNode(options).catch((thrown) => {
    const error = toPermissionError(thrown) ?? thrown;
    if (!(error instanceof MarmotError)) throw error;
    if (stop.aborted) return EXIT.ok;
    log.error(error.message);
    return error.exitCode;
  });
  // A server may stop at any time, but the next step of a deploy relies on this command.
  if (once && exitCode === EXIT.ok) stop.throwIfAborted();
  return { text: "", json: {}, exitCode };
}
