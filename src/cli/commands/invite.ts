/** `marmot invite`: creates an invitation with which a node on another machine can join the cluster. */
import { parseDuration, parseHostPort } from "../../config/value_parsers.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { makeCertificates } from "../../broker/gateway/certificate_authority.ts";
import { DoorFolder, type DoorSettings, invitationId } from "../../broker/gateway/store.ts";
import { lineOf } from "../../broker/gateway/invitation.ts";
import { answers } from "../../broker/gateway/client.ts";
import { PlanFolder } from "../../broker/server/cluster_topology.ts";
import { type HostPort, hostPort } from "../../broker/server/server_config.ts";
import { findDatabase, isRunning } from "../../state/data_directory.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import { addressesOf, doorAddress } from "../../app/local_addresses.ts";
import { recallJoin } from "../../app/join_info.ts";
import type { InviteRequest } from "../args/requests.ts";
import { SHOWN_ID } from "./nodes.ts";

const DEFAULT_EXPIRES = "1h";
/** How long to wait for the running node to open its gateway. */
const OPEN_TIMEOUT_MS = 15_000;
const POLL_MS = 200;
/** A recorded gateway failure may be stale, so it is ignored until the node has had this long to retry. */
const TRIED_AGAIN_MS = 3_000;
const IN_USE = /EADDR|address/i;
/** The latest expiry time whose year has four digits. */
const LATEST = Date.UTC(9999, 0);

/**
 * Opens the gateway if necessary and creates an invitation.
 * @returns the invitation (`line`) and instructions for the operator (`note`)
 * @throws MarmotError if an option is invalid, the node runs no broker, or the gateway cannot be opened
 */
export async function invite(
  { config }: EffectiveConfig,
  dbPath: string,
  request: InviteRequest,
  clock: Clock,
): Promise<{ readonly line: string; readonly note: string }> {
  const place = findDatabase(dbPath, false);
  const uses = numberOf(request.uses ?? "1");
  const expires = parseDuration(request.expires ?? DEFAULT_EXPIRES);
  if (expires === undefined) throw usage(`--expires ${request.expires}`, "expected a duration such as 30m or 2h");
  const address = request.address === undefined ? undefined : parseHostPort(request.address);
  if (request.address !== undefined && address === undefined) {
    throw usage(`--address ${request.address}`, "expected HOST:PORT");
  }
  const running = recallJoin(place.dbPath);
  const isClient = config.natsUrl.length > 0 ||
    running?.flags.some((flag) => flag.startsWith("marmot://")) === true;
  if (isClient && new PlanFolder(place.folder).read()?.ready !== true) {
    throw new MarmotError(
      "Cannot create an invitation: this node does not run a broker. Run `marmot invite` on a node that does. With " +
        "an external NATS server, use `marmot join-command` instead.",
      EXIT.usage,
    );
  }
  if (!isRunning(place)) {
    throw new MarmotError(
      `Cannot create an invitation: Marmot is not running on ${dbPath}. Start it first.`,
      EXIT.refused,
    );
  }
  const folder = new DoorFolder(place.folder);
  const listen = doorAddress({ brokerAddr: config.brokerAddr ?? running?.door });
  const settings = await openDoor(folder, { ...listen, port: address?.port ?? listen.port }, clock);
  const until = Date.now() + expires;
  if (until > LATEST) throw usage(`--expires ${request.expires}`, "the duration is too long");
  const addresses = address === undefined ? addressesOf(settings.listen) : [hostPort(address)];
  const secret = folder.invite(uses, until);
  const line = lineOf({ addresses, authority: settings.authority, secret, expires: until });
  const forwarded = address !== undefined && address.port !== settings.listen.port;
  const nodes = uses === 1 ? "one node" : `${uses} nodes`;
  const note =
    `Valid for ${nodes} until ${new Date(until).toISOString()}. Keep it secret. On the other machine, run:\n` +
    `marmot --db-path my.db --join INVITATION\nThe new node connects to port ${settings.listen.port} on this machine. ` +
    "Allow that port in the firewall" + (forwarded ? ` and forward ${request.address} to it.` : ".");
  return {
    line,
    note: `${note}\nIts ID for \`marmot invite --revoke\` is ${invitationId(secret).slice(0, SHOWN_ID)}.`,
  };
}

/**
 * Asks the running node to open its gateway and waits until it responds. A gateway that is open or has members keeps
 * its port, because the members depend on it.
 */
async function openDoor(folder: DoorFolder, listen: HostPort, clock: Clock): Promise<DoorSettings> {
  const isOpen = ({ listen, authority }: DoorSettings) =>
    answers(hostPort({ host: "127.0.0.1", port: listen.port }), authority);
  const known = folder.settings();
  if (known !== undefined && await isOpen(known)) return known;
  const stays = known !== undefined && (known.listen.port === listen.port || folder.members().length > 0);
  // Keep the existing settings if possible, because the node may be about to open the gateway with them.
  const settings = stays ? known : folder.open(listen, known ?? await makeCertificates(Date.now()));
  let failure: string | undefined;
  for (const start = clock.now(); clock.now() - start < OPEN_TIMEOUT_MS && failure === undefined;) {
    if (await isOpen(settings)) return settings;
    await clock.sleep(POLL_MS, new AbortController().signal);
    if (clock.now() - start >= TRIED_AGAIN_MS) failure = folder.failure(settings.listen);
  }
  throw cannotOpen(settings, failure, folder.members().length > 0);
}

function cannotOpen({ listen: { port } }: DoorSettings, failure: string | undefined, hasMembers: boolean): MarmotError {
  const state = `Cannot create an invitation: the gateway could not be opened on port ${port}`;
  if (failure === undefined) return new MarmotError(`${state}. Check the node's log for the cause.`, EXIT.failure);
  const advice = hasMembers
    ? "Free that port, because existing members connect to it."
    : "Choose another port with --address HOST:PORT.";
  return new MarmotError(`${state}: ${failure}.${IN_USE.test(failure) ? ` ${advice}` : ""}`, EXIT.failure);
}

function numberOf(uses: string): number {
  const number = Number(uses);
  if (Number.isInteger(number) && number > 0) return number;
  throw usage(`--uses ${uses}`, "expected a positive integer");
}

function usage(what: string, state: string): MarmotError {
  return new MarmotError(`Cannot use ${what}: ${state}.`, EXIT.usage);
}
