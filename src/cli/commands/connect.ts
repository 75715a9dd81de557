/** The broker of a database, for a command that is run beside its Marmot. */
import process from "node:process";
import type { Broker } from "../../core/broker_interface.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { BrokerUnreachableError } from "../../core/errors.ts";
import { readMember } from "../../state/membership_file.ts";
import { findDatabase, isRunning } from "../../state/data_directory.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { parseStoredFlags } from "../../config/stored_flags.ts";
import { connectServer } from "../../app/broker_provider.ts";
import { recallJoin } from "../../app/join_info.ts";
import { flagsOf } from "../../app/join_by_invitation.ts";
import { readConfig } from "../../app/resolve_config.ts";

export const QUIET: Log = { debug() {}, info() {}, warn() {}, error() {} };

/** @returns undefined when no Marmot has run on the database yet, and no broker is named */
export async function connectOwnBroker(
  given: EffectiveConfig,
  dbPath: string,
  signal: AbortSignal,
): Promise<Broker | undefined> {
  if (given.config.natsUrl.length > 0) return await connectServer(given, QUIET, signal);
  const effective = await remembered(dbPath);
  if (effective === undefined) return undefined;
  try {
    return await connectServer(effective, QUIET, signal);
  } catch (error) {
    throw error instanceof BrokerUnreachableError ? inOwnWords(error, dbPath) : error;
  }
}

/** Who let Marmot run the broker has given no address that could be checked. */
function inOwnWords(error: BrokerUnreachableError, dbPath: string): BrokerUnreachableError {
  const place = findDatabase(dbPath, false);
  if (readMember(place.folder) !== undefined || recallJoin(dbPath)?.isOwn !== true) return error;
  const state = isRunning(place)
    ? "the broker of this node does not answer. Try again in a moment, or see the log of its Marmot"
    : `no Marmot runs on ${dbPath}, and the broker of this node runs only with it. Start it first`;
  return new BrokerUnreachableError(`Cannot ask the cluster: ${state}.`, { cause: error.cause });
}

/** How the Marmot of this database reaches its broker, which it may run itself. */
async function remembered(dbPath: string): Promise<EffectiveConfig | undefined> {
  const { folder } = findDatabase(dbPath, false);
  const member = readMember(folder);
  const flags = member === undefined ? recallJoin(dbPath)?.flags : flagsOf(folder, member);
  if (flags === undefined || !flags.includes("--nats-url")) return undefined;
  return await readConfig({ ...parseStoredFlags(flags), dbPath }, { variables: process.env, directory: process.cwd() });
}
