/** The other side of a door: a node shows its invitation, and becomes a member. */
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
/** How long other doors may take once one has answered */
const OTHERS_MS = 2_000;
const NOBODY: JoinRequest = { secret: "", key: "", name: "" };

/** The invitation is valid, but the node must join with a new key. */
export class RevokedKeyError extends MarmotError {}

/** The gateway cannot validate invitations until it reaches its cluster. */
export class GatewayUnavailableError extends BrokerUnreachableError {}

export interface Membership {
  /** of the door's addresses, the one that was reached in front */
  readonly addresses: readonly string[];
  /** for the command line, besides those that lead to the broker */
  readonly flags: readonly string[];
}

/**
 * @param key public nkey of this node; asking again with the same one does no harm
 * @throws MarmotError when it is refused, BrokerUnreachableError when no address answers
 */
export async function enter(
  invitation: Invitation,
  key: string,
  dbPath: string,
  signal: AbortSignal,
): Promise<Membership> {
  const { addresses, authority, secret } = invitation;
  const request: JoinRequest = { secret, key, name: `${hostname()}:${dbPath}` };
  // the secret is shown at one address only: a broker that learns of a member twice turns others away for a moment
  const knock = async (address: string) => {
    await ask(address, authority, NOBODY, signal);
    return address;
  };
  const unreachable = (reasons: readonly string[]) =>
    new BrokerUnreachableError(
      `Cannot reach the node that invited (${reasons.join("; ")}). Check that it runs, and the firewalls between.`,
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
    throw new MarmotError(`${message} Ask for another one.`, EXIT.refused);
  }
  return { addresses: [reached, ...addresses.filter((other) => other !== reached)], flags: answer.flags };
}

/** Whether the door of this authority is at an address. */
export async function answers(address: string, authority: string): Promise<boolean> {
  return await ask(address, authority, NOBODY, AbortSignal.timeout(TIMEOUT_MS)).then(() => true, () => false);
}

/**
 * Asks at all addresses at once: some may lead nowhere from here, and each takes long to find that out.
 * @param authorities certificates that the doors are known by
 * @returns the addresses where a door answers, in the same order; whether a broker runs behind it is another matter
 * @throws BrokerUnreachableError when there is none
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
  const first = Promise.any(asked).catch(() => {/* the states say why */});
  await Promise.race([Promise.allSettled(asked), sleep(OTHERS_MS, undefined, { ref: false })]);
  await first;
  signal.throwIfAborted();
  if (found.size > 0) return addresses.filter((address) => found.has(address));
  throw new BrokerUnreachableError(`Cannot connect to NATS at ${states.join("; ")}. ${DOOR_ADVICE}`);
}

/** What the node of a door says of clusters. */
export interface ClustersThere {
  /** whether the door answers */
  readonly isThere: boolean;
  /** id of the one that its broker and that of the node which asks are in */
  readonly shared: string | undefined;
  /** ids of those that it has taken over */
  readonly over: readonly string[];
  /** see JoinAnswer */
  readonly part: unknown;
}

/** @param node the one that asks. @returns nothing of where no door answers */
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

/** Gives a node the secret of a cluster that it has a part in. Resolves once it has it. */
export async function deliver(addresses: readonly string[], authority: string, secret: string): Promise<boolean> {
  for (const address of addresses) {
    const request: JoinRequest = { secret, key: "", name: "" };
    const answer = await ask(address, authority, request, AbortSignal.timeout(TIMEOUT_MS)).catch(() => undefined);
    if (answer !== undefined) return "flags" in answer;
  }
  return false;
}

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
  const abort = () => socket.destroy(new Error("it was stopped"));
  signal.addEventListener("abort", abort, { once: true });
  socket.once("close", () => signal.removeEventListener("abort", abort));
  socket.setTimeout(TIMEOUT_MS, () => socket.destroy(new Error("no answer in time")));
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
