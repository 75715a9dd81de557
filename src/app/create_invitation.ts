/** Creates an invitation with which a node on another machine can join the cluster. */
import { parseDuration, parseHostPort } from "../config/value_parsers.ts";
import { errorMessage, EXIT, invalidOptionError, MarmotError } from "../core/errors.ts";
import { quoteShellWord, SHORT_ID_LENGTH } from "../core/format.ts";
import { createGatewayCertificates } from "../broker/gateway/certificate_authority.ts";
import { computeInvitationId, type GatewaySettings, GatewayStore } from "../broker/gateway/store.ts";
import { encodeInvitation, type Invitation } from "../broker/gateway/invitation.ts";
import { fetchVoucher, probeGateway } from "../broker/gateway/client.ts";
import { type ClusterPlan, ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { formatHostPort, type HostPort, toConnectableAddress } from "../broker/server/server_config.ts";
import { findDatabase, isRunning } from "../state/data_directory.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { getGatewayAddress, listAdvertisedAddresses } from "./local_addresses.ts";
import { readJoinInfo } from "./join_info.ts";
import { DATABASES_KEY } from "../cluster/site_databases.ts";
import { FILES_DATABASE, readSite } from "../state/site_file.ts";
import { waitForStartup } from "../state/startup.ts";
import { may, type Role, ROLES } from "../core/roles.ts";
import { readMemberFile } from "../state/membership_file.ts";
import { getBrokerFiles, readBrokerState } from "../broker/server/files.ts";
import type { Config } from "../config/options.ts";
import type { OperationContext } from "./operation_context.ts";

const DEFAULT_EXPIRES = "1h";
/** How long to wait for the running node to open its gateway. */
const OPEN_TIMEOUT_MS = 15_000;
const POLL_INTERVAL_MS = 200;
/** A recorded gateway failure may be stale, so it is ignored until the node has had this long to retry. */
const FAILURE_GRACE_MS = 3_000;
const ADDRESS_ERROR = /EADDR|address/i;
/** Deno reports EADDRNOTAVAIL as EINVAL. */
const FOREIGN_ADDRESS_ERROR = /EADDRNOTAVAIL|EINVAL/;
/** The latest expiry time whose year has four digits. */
const MAX_EXPIRY_TIME = Date.UTC(9999, 0);

export interface InviteRequest {
  /** The number of nodes that may use the invitation. Defaults to one. */
  readonly uses?: string | undefined;
  /** A duration such as 2h. */
  readonly expires?: string | undefined;
  /** The HOST:PORT at which the new node can reach the cluster. */
  readonly address?: string | undefined;
  readonly role?: string | undefined;
}

export interface IssuedInvitation {
  /** The secret text with which a new node joins. */
  readonly invitation: string;
  /** The ID for `marmot invite --revoke`. */
  readonly id: string;
  /** Absent for a full member. */
  readonly role: Role | undefined;
  readonly uses: number;
  /** A time in ISO 8601 format. */
  readonly expires: string;
  /** Each HOST:PORT that the new node will try. */
  readonly addresses: readonly string[];
}

export interface InviteResult {
  readonly issued: IssuedInvitation;
  /** The address of this node's gateway. */
  readonly listen: HostPort;
  readonly advertised: string | undefined;
  readonly warnings: readonly string[];
  /** What the node is waiting for, if it has not started yet. */
  readonly starting: string | undefined;
}

type GatewayConfig = Pick<Config, "natsUrl" | "brokerAddr" | "advertiseAddr">;

/**
 * Opens the gateway if necessary and creates an invitation.
 * @throws MarmotError if an option is invalid, the node runs no broker, or the gateway cannot be opened
 */
export async function createInvitation(
  context: OperationContext,
  config: GatewayConfig,
  request: InviteRequest,
): Promise<InviteResult> {
  const { dbPath, runtime: { clock }, signal } = context;
  const place = findDatabase(dbPath, false);
  const uses = parseUses(request.uses ?? "1");
  const role = ROLES.find((role) => role === request.role);
  if (role !== request.role) throw invalidOptionError(`--role ${request.role}`, `expected ${ROLES.join(" or ")}`);
  const expires = parseDuration(request.expires ?? DEFAULT_EXPIRES);
  if (expires === undefined) {
    throw invalidOptionError(`--expires ${request.expires}`, "expected a duration such as 30m or 2h");
  }
  const address = request.address === undefined ? undefined : parseHostPort(request.address);
  if (request.address !== undefined && address === undefined) {
    throw invalidOptionError(`--address ${request.address}`, "expected HOST:PORT");
  }
  // A node that keeps waiting may need the invited node in order to start.
  const starting = await waitForStartup(place, clock);
  const savedJoinInfo = readJoinInfo(place.dbPath);
  const plan = new ClusterPlanStore(place.folder).read();
  requireGateway(dbPath, config, plan, role);
  if (!isRunning(place)) {
    throw new MarmotError(
      `Cannot create an invitation: Marmot is not running on ${dbPath}. Start it first.`,
      EXIT.refused,
    );
  }
  const omissions = role === undefined ? [] : await checkSiteParts(context, role);
  const folder = new GatewayStore(place.folder);
  const listen = getGatewayAddress({ brokerAddr: config.brokerAddr ?? savedJoinInfo?.door });
  const wanted = { ...listen, port: address?.port ?? listen.port };
  const settings = await openGateway(folder, wanted, config.brokerAddr !== undefined, clock);
  const expiresAt = Date.now() + expires;
  if (expiresAt > MAX_EXPIRY_TIME) throw invalidOptionError(`--expires ${request.expires}`, "the duration is too long");
  const advertised = request.address ?? config.advertiseAddr ?? savedJoinInfo?.advertise;
  const others = plan?.ready && address === undefined ? plan.members.flatMap(({ addresses }) => addresses) : [];
  const addresses = [...new Set([...listAdvertisedAddresses(settings.listen, advertised), ...others])];
  const secret = folder.createInvitation(uses, expiresAt, role);
  const invitation = { addresses, authority: settings.authority, secret, expires: expiresAt };
  const line = encodeInvitation(invitation);
  const unshared = plan?.ready ? await shareAtOnce(settings, invitation, signal) : [];
  const id = computeInvitationId(secret).slice(0, SHORT_ID_LENGTH);
  const actual = formatHostPort(settings.listen);
  const ignored = config.brokerAddr === undefined || actual === formatHostPort(listen) ? [] : [
    `The gateway listens on ${actual}, not on ${config.brokerAddr}. To move it, restart the node with ` +
    `--broker-addr ${quoteShellWord(actual)}, and then again with --broker-addr ${quoteShellWord(config.brokerAddr)}.`,
  ];
  const issued = { invitation: line, id, role, uses, expires: new Date(expiresAt).toISOString(), addresses };
  return { issued, listen: settings.listen, advertised, warnings: [...omissions, ...unshared, ...ignored], starting };
}

/**
 * Returns a note on the parts of the site that a node with a role does not get.
 * @throws MarmotError (refused) if the node could write rows that refer to them
 */
async function checkSiteParts(context: OperationContext, role: Role): Promise<string[]> {
  const registered = await context.withBroker(({ registry }) => DATABASES_KEY.get(registry));
  const names = new Set([...registered, ...readSite(context.dbPath).auxiliaries.map(({ name }) => name)]);
  if (names.size === 0) return [];
  const parts = [...names].map((name) => name === FILES_DATABASE ? "the uploads of --files" : name).join(" or ");
  if (!may({ role }, "change rows")) return [`A ${role} receives the main database, but not ${parts}.`];
  throw new MarmotError(
    `Cannot invite a ${role}: it cannot replicate ${parts}, which every node that writes to this cluster must have. ` +
      "Invite a reader, or a full member that joins with --broker never.",
    EXIT.refused,
  );
}

function requireGateway(
  dbPath: string,
  config: GatewayConfig,
  plan: ClusterPlan | undefined,
  role: Role | undefined,
): void {
  const place = findDatabase(dbPath, false);
  const savedJoinInfo = readJoinInfo(place.dbPath);
  const isClient = config.natsUrl.length > 0 ||
    savedJoinInfo?.flags.some((flag) => flag.startsWith("marmot://")) === true;
  const mode = readBrokerState(getBrokerFiles(place.folder))?.mode;
  const isExternal = (config.natsUrl.length > 0 || savedJoinInfo?.isOwn === false) && plan?.ready !== true &&
    readMemberFile(place.folder) === undefined;
  const usesOtherServers = isExternal || mode === "leaf" || mode === "cluster";
  if (role !== undefined && usesOtherServers) {
    throw new MarmotError(
      `Cannot invite a ${role}: Marmot's gateway enforces roles, and this cluster uses NATS servers that Marmot does ` +
        "not manage. Use a cluster with the embedded broker.",
      EXIT.usage,
    );
  }
  if (isClient && plan?.ready !== true) {
    throw new MarmotError(
      "Cannot create an invitation: this node does not run a broker. Run `marmot invite DATABASE` on a node that " +
        "does. With an external NATS server, use `marmot join-command` instead.",
      EXIT.usage,
    );
  }
}

/** The gateway publishes an invitation before it vouches for it. Returns a note if it cannot do so yet. */
function shareAtOnce({ listen }: GatewaySettings, invitation: Invitation, signal: AbortSignal): Promise<string[]> {
  return fetchVoucher(formatHostPort(toConnectableAddress(listen)), invitation, signal).then(
    () => [],
    (error) => [`Keep this node running. It has yet to pass the invitation to the others: ${errorMessage(error)}.`],
  );
}

/**
 * Asks the running node to open its gateway and waits until it responds. A gateway that is open or has members keeps
 * its port, because the members depend on it.
 * @param isHostGiven true if the command's own options specify the host, which then replaces a stored one
 */
async function openGateway(
  folder: GatewayStore,
  listen: HostPort,
  isHostGiven: boolean,
  clock: Clock,
): Promise<GatewaySettings> {
  const isOpen = ({ listen, authority }: GatewaySettings) =>
    probeGateway(formatHostPort(toConnectableAddress(listen)), authority);
  const existing = folder.settings();
  if (existing !== undefined && await isOpen(existing)) return existing;
  const isUnchanged = existing?.listen.port === listen.port && (!isHostGiven || existing.listen.host === listen.host);
  const keepsSettings = existing !== undefined && (isUnchanged || folder.members().length > 0);
  // Keep the existing settings if possible, because the node may be about to open the gateway with them.
  const settings = keepsSettings
    ? existing
    : folder.saveSettings(listen, existing ?? await createGatewayCertificates());
  let failure: string | undefined;
  for (const start = clock.now(); clock.now() - start < OPEN_TIMEOUT_MS && failure === undefined;) {
    if (await isOpen(settings)) return settings;
    await clock.sleep(POLL_INTERVAL_MS, new AbortController().signal);
    if (clock.now() - start >= FAILURE_GRACE_MS) failure = folder.readListenFailure(settings.listen);
  }
  throw gatewayError(settings, failure, folder.members().length > 0);
}

function gatewayError(
  { listen: { host, port } }: GatewaySettings,
  failure: string | undefined,
  hasMembers: boolean,
): MarmotError {
  const summary = `Cannot create an invitation: the gateway could not be opened on port ${port}`;
  if (failure === undefined) return new MarmotError(`${summary}. Check the node's log for the cause.`, EXIT.failure);
  if (FOREIGN_ADDRESS_ERROR.test(failure)) {
    return new MarmotError(
      `${summary}: ${host} is not an address of this machine. Restart the node with another --broker-addr.`,
      EXIT.failure,
    );
  }
  const advice = hasMembers
    ? "Free that port, because existing members connect to it."
    : "Choose another port with --address HOST:PORT.";
  return new MarmotError(`${summary}: ${failure}.${ADDRESS_ERROR.test(failure) ? ` ${advice}` : ""}`, EXIT.failure);
}

function parseUses(uses: string): number {
  const number = Number(uses);
  if (Number.isInteger(number) && number > 0) return number;
  throw invalidOptionError(`--uses ${uses}`, "expected a positive integer");
}
