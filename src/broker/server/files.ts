/** Manages the embedded broker's files in the data directory: its state, credentials and configuration. */
import { randomBytes } from "node:crypto";
import { chmod, readdir } from "node:fs/promises";
import { join } from "node:path";
import { nkeys } from "@nats-io/transport-node";
import * as v from "valibot";
import { errorCode, errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { createDirectoryDurably, writeFileAtomic } from "../../runtime/atomic_file.ts";
import { PRIVATE_DIRECTORY_MODE, PRIVATE_FILE_MODE, readIfExists } from "../../runtime/files.ts";

const SECRET_BYTES = 24;
const NAME_BYTES = 4;
export const NKEY_SEED_PATTERN = /^SU[A-Z2-7]{56}$/m;
const SECRET_PATTERN = /^[\w-]{16,}$/;

/**
 * Where a broker's streams are stored: locally, in a cluster, or on a leaf node's hub. "moved" means that they were
 * migrated to the automatic cluster's directory. Older versions reject that value instead of starting without streams.
 */
export type BrokerMode = "single" | "cluster" | "leaf" | "moved";

const stateSchema = v.object({
  serverName: v.string(),
  /** The version of nats-server that last ran on the store. */
  serverVersion: v.optional(v.string()),
  mode: v.picklist(["single", "cluster", "leaf", "moved"]),
  /** The automatically chosen client port. A port given with --listen is not recorded. */
  port: v.optional(v.number()),
  /** The JetStream domain of a leaf node's hub. */
  hubDomain: v.optional(v.string()),
  /** The hub's maximum message size in bytes. */
  hubMaxPayload: v.optional(v.number()),
});

/** The settings that persist across restarts, stored in broker.json. */
export type BrokerState = v.InferOutput<typeof stateSchema>;

export interface BrokerFiles {
  /** The directory `<database>-marmot/nats`. */
  readonly folder: string;
  readonly configuration: string;
  readonly state: string;
  /** JetStream's storage directory. nats-server chooses its name. */
  readonly store: string;
  readonly log: string;
  readonly pid: string;
  /** The nkey seed of the broker's own user, which local clients and manually configured nodes use. */
  readonly credentials: string;
  /** The nkey seed of the system account's user, which queries the cluster's state. It is only used locally. */
  readonly systemCredentials: string;
  /** The secret that the brokers of a cluster share. */
  readonly clusterSecret: string;
}

/** Returns the paths of the broker's files in `folder`, the absolute path of the data directory. */
export function getBrokerFiles(folder: string): BrokerFiles {
  const broker = join(folder, "nats");
  return {
    folder: broker,
    configuration: join(broker, "nats-server.conf"),
    state: join(broker, "broker.json"),
    store: join(broker, "jetstream"),
    log: join(broker, "nats-server.log"),
    pid: join(broker, "nats-server.pid"),
    credentials: join(folder, "credentials"),
    systemCredentials: join(broker, "overseer.nkey"),
    clusterSecret: join(folder, "cluster-secret"),
  };
}

/** Creates the directories and restricts them to their owner. */
export async function createBrokerDirectories(folder: string, files: BrokerFiles): Promise<void> {
  for (const path of [folder, files.folder]) {
    createDirectoryDurably(path);
    await chmod(path, PRIVATE_DIRECTORY_MODE);
  }
}

/**
 * Returns the state that the previous start saved, if any.
 * @throws MarmotError (broker) if the file is corrupt
 */
export function readBrokerState(files: BrokerFiles): BrokerState | undefined {
  const text = readIfExists(files.state);
  if (text === undefined) return undefined;
  try {
    return v.parse(stateSchema, JSON.parse(text));
  } catch (cause) {
    throw new MarmotError(
      `Cannot start the embedded broker: ${files.state} is corrupt. Restore it from a backup, or delete it if this ` +
        "broker is not part of a cluster.",
      EXIT.broker,
      { cause },
    );
  }
}

export function writeBrokerState(files: BrokerFiles, state: BrokerState): void {
  writeFileAtomic(files.state, `${JSON.stringify(state)}\n`);
}

/** Generates a random server name. */
export function generateServerName(): string {
  return `marmot-${randomBytes(NAME_BYTES).toString("hex")}`;
}

/**
 * Returns true if the store contains streams, which tie the broker to the mode that created them.
 * @throws MarmotError (broker) if the store cannot be read
 */
export async function hasStreams(files: BrokerFiles): Promise<boolean> {
  const streams = await readdir(join(files.store, "$G", "streams")).catch((cause) => {
    if (errorCode(cause) === "ENOENT") return [];
    const message = `Cannot start the embedded broker: its store cannot be read (${errorMessage(cause)}). ` +
      `Check the owner of ${files.store} and its disk.`;
    throw new MarmotError(message, EXIT.broker, { cause });
  });
  return streams.length > 0;
}

/**
 * Returns the public key for the nkey seed in a file. Generates the seed if the file does not exist.
 * @throws MarmotError (broker) if the file does not contain an nkey user seed
 */
export async function loadOrCreatePublicKey(file: string): Promise<string> {
  const text = readIfExists(file);
  if (text === undefined) {
    const user = nkeys.createUser();
    writeFileAtomic(file, `${new TextDecoder().decode(user.getSeed())}\n`);
    return user.getPublicKey();
  }
  await chmod(file, PRIVATE_FILE_MODE);
  try {
    const seed = NKEY_SEED_PATTERN.exec(text)?.[0] ?? "";
    return nkeys.fromSeed(new TextEncoder().encode(seed)).getPublicKey();
  } catch {
    throw new MarmotError(
      `Cannot load this node's key: ${file} does not contain an nkey user seed (SU…). Restore the original ` +
        "file. If it is lost, delete this file and distribute the newly generated one to all nodes.",
      EXIT.broker,
    );
  }
}

/**
 * Returns the secret with which the brokers of a cluster authenticate each other, generating it if necessary. The
 * result indicates whether it is new, so that the caller can tell the user to distribute it.
 * @throws MarmotError (broker) if the file does not contain a valid secret
 */
export async function clusterSecret(files: BrokerFiles): Promise<{ secret: string; isNew: boolean }> {
  const text = readIfExists(files.clusterSecret);
  if (text === undefined) {
    const secret = randomBytes(SECRET_BYTES).toString("base64url");
    writeFileAtomic(files.clusterSecret, `${secret}\n`);
    return { secret, isNew: true };
  }
  await chmod(files.clusterSecret, PRIVATE_FILE_MODE);
  const secret = text.trim();
  if (SECRET_PATTERN.test(secret)) return { secret, isNew: false };
  throw new MarmotError(
    `Cannot start the embedded broker: ${files.clusterSecret} does not contain a cluster secret (one line of ` +
      "at least 16 letters, digits, dashes or underscores). Copy the file from another node of this cluster.",
    EXIT.broker,
  );
}
