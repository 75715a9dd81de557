/** Translates nats-server's errors and log lines into messages that tell a Marmot user what to do. */
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { formatHostPort, type HostPort } from "./server_config.ts";
import type { BrokerFiles, BrokerMode } from "./files.ts";
import type { ServerLogLine } from "./log_tail.ts";

const ADDRESS_IN_USE_PATTERN = /address already in use|only one usage of each socket/i;

/** The client port was free when it was chosen, but another process bound it before the server did. */
export class AddressInUseError extends MarmotError {}

/** Builds the error for a failed start from nats-server's last error message, `reason`. */
export function createStartError(
  reason: string,
  files: BrokerFiles,
  listen: HostPort,
  cluster: HostPort | undefined,
): MarmotError {
  const formatMessage = (state: string, advice: string) => `Cannot start the embedded broker: ${state}. ${advice}`;
  if (ADDRESS_IN_USE_PATTERN.test(reason)) {
    const isCluster = cluster !== undefined && (reason.includes(`:${cluster.port}`) || /rout/i.test(reason));
    const [address, flag] = isCluster ? [cluster, "--cluster-addr"] : [listen, "--listen"];
    const message = formatMessage(
      `another process is listening on ${formatHostPort(address)}`,
      `Choose a free address with ${flag} HOST:PORT.`,
    );
    return isCluster ? new MarmotError(message, EXIT.broker) : new AddressInUseError(message, EXIT.broker);
  }
  return new MarmotError(formatMessage(...describeStartFailure(reason, files)), EXIT.broker);
}

/**
 * Builds the error for a start in a different mode. JetStream deletes or hides a standalone server's streams when the
 * server joins a cluster.
 */
export function createModeChangeError(files: BrokerFiles, previous: BrokerMode, requested: BrokerMode): MarmotError {
  if (previous === "moved") {
    return new MarmotError(
      `Cannot start the embedded broker: its streams were migrated from ${files.folder} to a three-broker cluster. ` +
        "Restore the `cluster` directory next to it, and do not use --cluster-addr or --leaf-url.",
      EXIT.refused,
    );
  }
  const names = { single: "a standalone broker", cluster: "a cluster member", leaf: "a leaf node", moved: "" };
  return new MarmotError(
    `Cannot run the embedded broker as ${names[requested]}: the streams that it stored as ${
      names[previous]
    } would be lost. ` +
      `Start it with its previous options, or wait until all nodes have caught up, stop them and move ${files.store} ` +
      "elsewhere.",
    EXIT.refused,
  );
}

function describeStartFailure(reason: string, files: BrokerFiles): [state: string, advice: string] {
  if (/no space left|disk quota/i.test(reason)) {
    return [`the disk that holds ${files.folder} is full`, "Free some space and try again."];
  }
  if (/permission denied|read-only file system/i.test(reason)) {
    return [
      `nats-server cannot write to ${files.folder} (${reason})`,
      "Make the directory and its contents writable by this user.",
    ];
  }
  return [`nats-server reported: ${reason}`, `See ${files.log}.`];
}

export interface TranslatedLogEntry {
  readonly level: "debug" | "info" | "warn" | "error";
  readonly message: string;
}

/** Returns the Marmot log entry for a line of the server's log, or undefined if the line should not be logged. */
export function translateLogLine(line: ServerLogLine, files: BrokerFiles): TranslatedLogEntry | undefined {
  // An authentication timeout indicates an overloaded machine rather than a wrong secret.
  if (/\brid:\d+\b.*(authentication|authorization)(?! timeout)/i.test(line.text)) {
    return {
      level: "error",
      message: "cluster secret differs from another broker's; " +
        `copy ${files.clusterSecret} from an existing cluster node to the new node`,
    };
  }
  // Brokers tell each other their route addresses, which in an automatic cluster are valid only on their own machines.
  const isLoopbackRoute = /connect to route.*dial tcp 127\.0\.0\.1:/.test(line.text);
  if (isLoopbackRoute) return { level: "debug", message: "embedded broker reported an error" };
  // Each join reloads the broker, which rejects the logins in progress. A node that stays rejected reports it itself.
  if (/\bcid:\d+\b.*(authentication error|Problem registering with account.*connection closed)/i.test(line.text)) {
    return { level: "info", message: "embedded broker rejected a login" };
  }
  if (line.level === "error") return { level: "warn", message: "embedded broker reported an error" };
  return line.level === "warn" ? { level: "debug", message: "embedded broker reported a warning" } : undefined;
}

export function createDirectoryError({ folder }: BrokerFiles, cause: unknown): MarmotError {
  if (cause instanceof MarmotError) return cause;
  return new MarmotError(
    `Cannot start the embedded broker: ${folder} is not usable: ${errorMessage(cause)}. ` +
      "Make sure that this user can write to it and that its disk has free space.",
    EXIT.broker,
    { cause },
  );
}
