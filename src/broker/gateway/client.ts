/** Implements the client side of the join protocol: redeeming invitations, probing gateways and querying them. */
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "node:tls";
import * as v from "valibot";
import { BrokerUnreachableError, EXIT, MarmotError } from "../../core/errors.ts";
import { connectFailure } from "../../nats/errors.ts";
import { firstThatWorks } from "../../nats/staggered_connect.ts";
import type { JoinAnswer, JoinRequest } from "./protocol.ts";
import type { Invitation } from "./invitation.ts";
import { JOIN_PROTOCOL } from "./tls_proxy.ts";
import { DOOR_ADVICE, DOOR_NAME } from "../../nats/address.ts";
import { revocationsSchema } from "./access_registry.ts";

const TIMEOUT_MS = 10_000;
/** How long to wait for all gateways before settling for those that have responded. */
const OTHERS_MS = 2_000;
/** A request without credentials, which only tests whether a gateway responds. */
const NOBODY: JoinRequest = { secret: "", key: "", name: "" };

/** The invitation is valid, but the node must join with a new key. */
export class RevokedKeyError extends MarmotError {}

/** The gateway cannot validate invitations until it reaches its cluster. */
export class GatewayUnavailableError extends BrokerUnreachableError {}

export interface Membership {
  /** The gateway's addresses, starting with the one that responded. */
  readonly addresses: readonly string[];
  /** The command-line flags that the new node must use, other than those for reaching the broker. */
  readonly flags: readonly string[];
}

/**
 * Joins a cluster by presenting an invitation to its gateway. Repeating the call with the same key is safe.
 * @param key this node's public nkey
 * @throws MarmotError if the gateway rejects the request, or BrokerUnreachableError if no address responds
 */
export async function enter(
  invitation: Invitation,
  key: string,
  dbPath: string,
  signal: AbortSignal,
): Promise<Membership> {
  const { addresses, authority, secret } = invitation;
  const request: JoinRequest = { secret, key, name: `${hostname()}:${dbPath}` };
  // Probe first and send the secret to one address only. Each admission reloads the broker, and a second reload would
  // briefly reject other connections.
  const knock = async (address: string) => {
    await ask(address, authority, NOBODY, signal);
    return address;
  };
  const unreachable = (reasons: readonly string[]) =>
    new BrokerUnreachableError(
      `Cannot reach the inviting node (${
        reasons.join("; ")
      }). Check that it is running and that no firewall blocks it.`,
    );
  const reached = await firstThatWorks(addresses, knock, () => {}).catch((error: AggregateError) => {
    signal.throwIfAborted();
    throw unreachable(error.errors.map(({ message }, place) => `${addresses[place]}: ${message}`));
  });
  const answer = await ask(reached, authority, request, signal).catch((error: Error) => {
    signal.throwIfAborted();
    throw unreachable([`${reached}: ${error.message}`]);
  });
  if ("refusal" in answer) {
    const message = `Cannot join the cluster: ${answer.refusal}.`;
    if (answer.code === "key-revoked") throw new RevokedKeyError(message, EXIT.refused);
    if (answer.code === "unavailable") throw new GatewayUnavailableError(message);
    throw new MarmotError(`${message} Request a new invitation.`, EXIT.refused);
  }
  return { addresses: [reached, ...addresses.filter((other) => other !== reached)], flags: answer.flags };
}

/** Returns true if a gateway whose certificate was issued by this CA responds at the address. */
export async function answers(address: string, authority: string): Promise<boolean> {
  return await ask(address, authority, NOBODY, AbortSignal.timeout(TIMEOUT_MS)).then(() => true, () => false);
}

/**
 * Returns the addresses at which a gateway responds, in their original order. A gateway may respond even if its broker
 * is down. The addresses are probed concurrently, because an unreachable one is slow to fail.
 * @param authorities the CA certificates of the gateways
 * @throws BrokerUnreachableError if no gateway responds
 */
export async function findDoors(
  addresses: readonly string[],
  authorities: string,
  signal: AbortSignal,
): Promise<string[]> {
  const found = new Set<string>();
  const states: string[] = [];
  const asked = addresses.map(async (address) => {
    try {
      await ask(address, authorities, NOBODY, AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]));
      found.add(address);
    } catch (error) {
      states.push(`${address}: ${connectFailure(error).state}`);
      throw error;
    }
  });
  const first = Promise.any(asked).catch(() => {/* The reasons are reported below. */});
  await Promise.race([Promise.allSettled(asked), sleep(OTHERS_MS, undefined, { ref: false })]);
  await first;
  signal.throwIfAborted();
  if (found.size > 0) return addresses.filter((address) => found.has(address));
  throw new BrokerUnreachableError(`Cannot connect to NATS at ${states.join("; ")}. ${DOOR_ADVICE}`);
}

/** A gateway's report about the broker clusters of its node. */
export interface ClustersThere {
  /** True if the gateway responded. */
  readonly isThere: boolean;
  /** The ID of the cluster that contains both the gateway's broker and the requester's broker. */
  readonly shared: string | undefined;
  /** The IDs of the clusters that the gateway's node has taken over. */
  readonly over: readonly string[];
  /** The data that the requester needs to rejoin. See `part` in `JoinResponse`. */
  readonly part: unknown;
}

/** Requests a gateway's cluster report on behalf of `node`. The report is empty if the gateway is unreachable. */
export async function clustersAt(
  address: string,
  authority: string,
  node: Pick<JoinRequest, "key" | "proof">,
  signal: AbortSignal,
): Promise<ClustersThere> {
  const answer = await ask(address, authority, { secret: "", name: "", ...node }, signal).catch(() => undefined);
  const isThere = answer !== undefined;
  if (!isThere || !("refusal" in answer)) return { isThere, shared: undefined, over: [], part: undefined };
  return { isThere, shared: answer.cluster, over: answer.over ?? [], part: answer.part };
}

/** Returns a gateway's revocations; older versions report none. Rejects if the gateway is unreachable. */
export async function fetchRevocations(address: string, authority: string, signal: AbortSignal): Promise<string[]> {
  const response = await ask(address, authority, { ...NOBODY, revocations: true }, signal);
  return "revoked" in response ? v.parse(revocationsSchema, response.revoked) : [];
}

/** Sends the cluster secret to a broker candidate. Returns true if the candidate accepted it. */
export async function deliver(addresses: readonly string[], authority: string, secret: string): Promise<boolean> {
  for (const address of addresses) {
    const request: JoinRequest = { secret, key: "", name: "" };
    const answer = await ask(address, authority, request, AbortSignal.timeout(TIMEOUT_MS)).catch(() => undefined);
    if (answer !== undefined) return "flags" in answer;
  }
  return false;
}

/** Sends one join protocol request over a new TLS connection and returns the response. */
function ask(address: string, authority: string, request: JoinRequest, signal: AbortSignal): Promise<JoinAnswer> {
  const { hostname: host, port } = new URL(`nats://${address}`);
  const { promise, resolve, reject } = Promise.withResolvers<JoinAnswer>();
  const socket = connect({
    host: host.replace(/^\[|\]$/g, ""),
    port: Number(port),
    ca: authority,
    servername: DOOR_NAME,
    ALPNProtocols: [JOIN_PROTOCOL],
  });
  const abort = () => socket.destroy(new Error("the request was canceled"));
  signal.addEventListener("abort", abort, { once: true });
  socket.once("close", () => signal.removeEventListener("abort", abort));
  socket.setTimeout(TIMEOUT_MS, () => socket.destroy(new Error("no response in time")));
  socket.once("secureConnect", () => socket.write(`${JSON.stringify(request)}\n`));
  let text = "";
  socket.setEncoding("utf8").on("data", (more: string) => text += more);
  socket.once("error", reject);
  socket.once("close", () => {
    try {
      resolve(JSON.parse(text));
    } catch {
      reject(new Error("the connection was closed"));
    }
  });
  return promise;
}
