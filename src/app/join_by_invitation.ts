/** A node that joined by an invitation: how it does, and what it remembers, so that its later starts need no flags. */
import { createHash } from "node:crypto";
import { existsSync, lstatSync, mkdirSync, readFileSync, readlinkSync, realpathSync, rmSync, statSync } from "node:fs";
import { basename, dirname, join, resolve } from "node:path";
import { nkeys } from "@nats-io/transport-node";
import type { Broker } from "../core/broker_interface.ts";
import { embeddedOnly } from "../config/validate.ts";
import { type EffectiveConfig, nameAsGiven } from "../config/effective.ts";
import { BrokerUnreachableError, EXIT, type ExitCode, MarmotError } from "../core/errors.ts";
import { formerInvitation, type MemberFile, readMember, retireMember } from "../state/membership_file.ts";
import { enter, GatewayUnavailableError, type Membership, RevokedKeyError } from "../broker/gateway/client.ts";
import { type Invitation, parseInvitation } from "../broker/gateway/invitation.ts";
import { PlanFolder } from "../broker/server/cluster_topology.ts";
import { isRunning, readIfThere, removeDatabase } from "../state/data_directory.ts";
import type { Log, Runtime } from "../core/runtime_interface.ts";
import { cloneFromCluster, isEmpty } from "../backup/transfer/clone_from_cluster.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { hasOwnTables } from "../sqlite/catalog/internal_tables.ts";
import { connectServer } from "./broker_provider.ts";
import { AUTHORITY_FILE, rememberInvitation } from "./known_gateways.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

/** in the folder beside the database */
export const KEY_FILE = "member.nkey";
const FOLDER_MODE = 0o700;
const STANDARD_INPUT = 0;
/** The broker needs a moment to know a new member: it refuses it until then, ms */
const KNOWN_AFTER_MS = 10_000;
/** … and to read its streams when it has just been started: one that is away for longer is named, and again after a while, ms */
const READY_AFTER_MS = 3_000;
const SAY_AGAIN_MS = 60_000;
const RETRY_MS = 250;

/** Beside the database, which may not be there yet. */
interface Place {
  readonly dbPath: string;
  readonly folder: string;
}

export function placeOf(dbPath: string): Place {
  const full = realPath(dbPath);
  return { dbPath: full, folder: `${full}-marmot` };
}

function realPath(dbPath: string): string {
  if (existsSync(dbPath)) return realpathSync(dbPath);
  const full = join(realFolder(dbPath), basename(dbPath));
  // SQLite makes the file to which a link leads
  const isLink = lstatSync(full, { throwIfNoEntry: false })?.isSymbolicLink() === true;
  return isLink ? realPath(resolve(dirname(full), readlinkSync(full))) : full;
}

function realFolder(dbPath: string): string {
  const folder = dirname(resolve(dbPath));
  if (existsSync(folder)) return realpathSync(folder);
  throw new MarmotError(`Cannot create ${dbPath}: its folder does not exist.`, EXIT.database);
}

/** How a member reaches its broker. */
export interface Joined {
  /** for the command line */
  readonly flags: readonly string[];
  /** Makes this node what it was before: the cluster does not take it. Nothing to do for one that was a member already. */
  readonly undo: () => void;
}

/**
 * A node is a member once it has shown an invitation, which it does now if it has a new one.
 * @returns undefined for a node that never joined in this way, or is told of its broker in another one
 */
export async function joinedBy(
  effective: EffectiveConfig,
  log: Log,
  signal: AbortSignal,
): Promise<Joined | undefined> {
  const { config, origins } = effective;
  if (config.dbPath === undefined || origins.has("natsUrl")) return undefined;
  const { folder, dbPath } = placeOf(config.dbPath);
  if (new PlanFolder(folder).isAlone) retireMember(folder);
  const before = readMember(folder);
  const remembered = before && { flags: flagsOf(folder, before), undo: () => {} };
  if (config.join === undefined) {
    if (remembered !== undefined) requireNoBrokerOptions(effective);
    return remembered;
  }
  const former = formerInvitation(folder);
  const invitation = invitationOf(config.join, remembered !== undefined || former !== undefined);
  const mark = createHash("sha256").update(invitation?.secret ?? "").digest("hex");
  // it runs the broker itself by now, whatever its command line still says
  if (before === undefined && former !== undefined && (invitation === undefined || former === mark)) return undefined;
  requireNoBrokerOptions(effective);
  if (invitation === undefined || before?.invitation === mark) return remembered;
  requireNoBroker({ dbPath, folder });
  requireNoOtherCluster({ dbPath, folder }, invitation);
  mkdirSync(folder, { recursive: true, mode: FOLDER_MODE });
  try {
    const { key, addresses, flags } = await redeemInvitation(invitation, { dbPath, folder }, log, signal);
    const undo = rememberInvitation(folder, invitation, { key, invitation: mark, addresses, flags });
    log.info("This node is a member of the cluster now", { broker: addresses[0] });
    return { flags: flagsOf(folder, readMember(folder)!), undo };
  } catch (error) {
    if (remembered === undefined || !(error instanceof BrokerUnreachableError)) throw error;
    log.warn("The new invitation can't be used for now: this node goes on as a member by its old one", {
      reason: error.message,
    });
    return remembered;
  }
}

/** Joins with this node's key, or with a new key if the cluster has revoked it. */
async function redeemInvitation(
  invitation: Invitation,
  { dbPath, folder }: Place,
  log: Log,
  signal: AbortSignal,
): Promise<Membership & { readonly key: string }> {
  const keyFile = join(folder, KEY_FILE);
  for (let isKeyReplaced = false;;) {
    const key = publicKeyOf(keyFile);
    try {
      return { key, ...await enter(invitation, key, dbPath, signal) };
    } catch (error) {
      if (error instanceof RevokedKeyError && !isKeyReplaced) {
        log.info("This node's key was revoked; joining with a new key");
        // A broker role that the node had belongs to the old key.
        new PlanFolder(folder).retire();
        rmSync(keyFile);
        isKeyReplaced = true;
      } else if (error instanceof GatewayUnavailableError && readMember(folder) === undefined) {
        // The gateway waits several seconds before it sends this response, which paces the retries.
        log.warn("Cannot join yet; retrying", { reason: error.message });
      } else throw error;
    }
  }
}

/** for the command line of a member */
export function flagsOf(folder: string, { addresses, flags }: MemberFile): readonly string[] {
  return [
    ...addresses.flatMap((address) => ["--nats-url", `marmot://${address}`]),
    ...["--nats-credentials", join(folder, KEY_FILE), "--nats-ca", join(folder, AUTHORITY_FILE)],
    ...flags,
  ];
}

/** A member uses the broker of its cluster. */
function requireNoBrokerOptions(effective: EffectiveConfig): void {
  const names = embeddedOnly(effective).map((key) => nameAsGiven(effective, key)).join(" and ");
  if (names === "") return;
  const why = effective.config.join === undefined
    ? ": this node has joined a cluster by an invitation, and uses"
    : ` together with ${nameAsGiven(effective, "join")}: a node that joins uses`;
  throw new MarmotError(`Cannot use ${names}${why} the broker of its cluster. Leave ${names} out.`, EXIT.usage);
}

/** A node whose broker has the changes of a cluster would leave all others behind. */
function requireNoBroker({ dbPath, folder }: Place): void {
  const cannot = (state: string, exitCode: ExitCode) =>
    new MarmotError(`Cannot join with ${dbPath}: ${state}`, exitCode);
  if (!existsSync(dbPath)) return;
  if (isRunning({ dbPath, folder, created: false })) {
    throw cannot("another Marmot runs on it. An invitation is for a node on another machine.", EXIT.conflict);
  }
  if (!existsSync(join(folder, "nats")) || isEmpty(dbPath)) return;
  const db = openDatabase(dbPath, { readOnly: true });
  try {
    if (!hasOwnTables(db)) return;
  } finally {
    db.close();
  }
  throw cannot(
    "this node runs the broker of a cluster itself. Start it without --join, or take it out of its cluster before, with " +
      "`marmot --cleanup`.",
    EXIT.refused,
  );
}

/** One that has joined may run one of three brokers: those of its cluster need it. */
function requireNoOtherCluster({ dbPath, folder }: Place, { authority }: Invitation): void {
  const plan = new PlanFolder(folder).read();
  if (plan?.ready !== true || plan.members.some((member) => member.authority === authority)) return;
  throw new MarmotError(
    `Cannot join with ${dbPath}: this node runs one of the three brokers of another cluster. Join with another file, or ` +
      `stop this one and remove ${folder}, which leaves that cluster with two.`,
    EXIT.refused,
  );
}

/**
 * The line itself, a file that holds it, or - for standard input.
 * @returns undefined for a member whose invitation can't be read any more: it does not need it
 */
function invitationOf(given: string, isMember: boolean): Invitation | undefined {
  try {
    return parseInvitation(textOf(given));
  } catch (error) {
    if (isMember) return undefined;
    throw error;
  }
}

function textOf(given: string): string {
  if (given === "-") return readFileSync(STANDARD_INPUT, "utf8");
  return existsSync(given) && statSync(given).isFile() ? readFileSync(given, "utf8") : given;
}

/** Of the key that this node has from its first attempt on: an invitation counts once for it, however often it tries. */
function publicKeyOf(file: string): string {
  const known = readIfThere(file)?.trim();
  const pair = known === undefined ? nkeys.createUser() : nkeys.fromSeed(new TextEncoder().encode(known));
  if (known === undefined) writeFileAtomic(file, `${new TextDecoder().decode(pair.getSeed())}\n`);
  return pair.getPublicKey();
}

/** A member without a database gets that of the cluster: the first time, and when its file was lost. */
export async function bringDatabaseOfMember(
  effective: EffectiveConfig,
  runtime: Runtime,
  signal: AbortSignal,
): Promise<void> {
  const { dbPath } = placeOf(effective.config.dbPath!);
  if (existsSync(dbPath) && !isEmpty(dbPath)) return;
  // as SQLite does: without their database, its WAL and journal are of no use
  if (!existsSync(dbPath)) removeDatabase(dbPath);
  const broker = await connectNewMember(effective, runtime, signal);
  try {
    await cloneFromCluster(broker, dbPath, runtime, signal);
  } finally {
    await broker.close();
  }
}

/** A broker that is away is waited for, as by a node that has its database. @throws MarmotError when it refuses this node */
async function connectNewMember(
  effective: EffectiveConfig,
  { clock, log }: Runtime,
  signal: AbortSignal,
): Promise<Broker> {
  const start = clock.now();
  for (let sayAt = start + READY_AFTER_MS;;) {
    try {
      return await connectServer(effective, log, signal);
    } catch (error) {
      const isAway = error instanceof BrokerUnreachableError;
      const mayPass = error instanceof MarmotError && error.exitCode === EXIT.broker;
      if (!isAway && !(mayPass && clock.now() - start <= KNOWN_AFTER_MS)) throw error;
      if (isAway && clock.now() >= sayAt) {
        log.warn("the database is still to come from the cluster: waiting for a broker", { reason: error.message });
        sayAt = clock.now() + SAY_AGAIN_MS;
      }
      await clock.sleep(RETRY_MS, signal);
    }
  }
}
