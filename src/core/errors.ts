/** Defines exit codes and error classes. Messages have the form "Cannot <verb> <object>: <cause>. <Remedy.>" */

/** The exit codes of the command line. They are documented in --help and docs/reference/cli.md. */
export const EXIT = {
  ok: 0,
  /** An unexpected failure. */
  failure: 1,
  /** A flag, an environment variable or the configuration file is invalid. */
  usage: 2,
  /** The database is missing, corrupt, read-only, locked, or not a SQLite file. */
  database: 3,
  /** The broker is unusable (credentials, certificate, version, no JetStream), or the embedded broker cannot start. */
  broker: 4,
  /** Another Marmot process is using this database or this node ID. */
  conflict: 5,
  /** The operation was rejected to protect data: pending changes would be lost, or rows or shard counts differ. */
  refused: 6,
  /** A restore produced a database, but some tables are incomplete or stale. */
  incomplete: 7,
} as const;
export type ExitCode = (typeof EXIT)[keyof typeof EXIT];

/** A stopping node cannot leave its cluster, because no other node continues it. */
export class NoSuccessorError extends Error {}

/** An error intended for the user. The command line prints it without a stack trace and exits with `exitCode`. */
export class MarmotError extends Error {
  override name = "MarmotError";
  constructor(message: string, readonly exitCode: ExitCode, options?: ErrorOptions) {
    super(message, options);
  }
}

/** The requested message is no longer in the stream, because of retention, a purge or truncation. */
export class StreamGapError extends Error {
  override name = "StreamGapError";
  constructor(readonly stream: string, readonly wanted: number, readonly first: number, readonly lastSequence: number) {
    super(
      `Cannot read ${stream} at sequence ${wanted}: the stream contains only sequences ${first} to ${lastSequence}`,
    );
  }
}

/** The subscription ended for a transient reason, such as a lost connection or consumer. Subscribe again. */
export class SubscriptionLostError extends Error {
  override name = "SubscriptionLostError";
}

/** The data is not a message in any format that this version can read. */
export class MessageFormatError extends Error {
  override name = "MessageFormatError";
}

/** A schema cannot be parsed, or no migration leads to it. */
export class UnsupportedSchemaError extends Error {
  override name = "UnsupportedSchemaError";
}

/** The broker is unreachable or temporarily unavailable. The same request may succeed later. */
export class BrokerUnreachableError extends MarmotError {
  override name = "BrokerUnreachableError";
  constructor(message: string, options?: ErrorOptions) {
    super(message, EXIT.broker, options);
  }
}

/**
 * A gateway has not let a message of a reader or a device through. The node must begin a new "epoch" or wait for its
 * "quota", or its "role" forbids the message.
 */
export class PublishRejectedError extends MarmotError {
  override name = "PublishRejectedError";
  constructor(message: string, readonly obstacle: "epoch" | "quota" | "role", options?: ErrorOptions) {
    super(message, EXIT.broker, options);
  }
}

/** The broker is running and correctly configured, but is waiting for other servers to form its cluster. */
export class ClusterNotFormedError extends BrokerUnreachableError {
  override name = "ClusterAwaitedError";
}

/** Another running process holds the lease for this node's ID. */
export class IdentityConflictError extends MarmotError {
  constructor(message: string) {
    super(message, EXIT.conflict);
  }
}

/** Throws if an invariant of Marmot's own code does not hold. These checks also run in production. */
export function assertInvariant(condition: boolean, invariant: string): asserts condition {
  if (!condition) throw new Error(`violated invariant: ${invariant}`);
}

/** Returns the message of a thrown value, which need not be an `Error`. */
export function errorMessage(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

/** Returns the code of a system error, such as "ENOENT". */
export function errorCode(error: unknown): string | undefined {
  return error instanceof Error && "code" in error ? String(error.code) : undefined;
}

/**
 * Returns undefined if `read` throws an expected error.
 * @param isExpected Omit it only where every error means that a value is unavailable or invalid.
 */
export function unlessFailing<T>(read: () => T, isExpected: (error: unknown) => boolean = () => true): T | undefined {
  try {
    return read();
  } catch (error) {
    if (!isExpected(error)) throw error;
    return undefined;
  }
}

/** A rejection handler that turns a missing file into undefined. */
export function unlessMissing(error: unknown): undefined {
  if (errorCode(error) !== "ENOENT") throw error;
  return undefined;
}

/** @param option the flag with its value */
export function invalidOptionError(option: string, reason: string): MarmotError {
  return new MarmotError(`Cannot use ${option}: ${reason}.`, EXIT.usage);
}
