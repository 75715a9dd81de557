/** Asks the nodes of --peers whether they have a cluster. */
import { randomUUID } from "node:crypto";
import { isIPv4 } from "node:net";
import { parseHostPort } from "../../config/value_parsers.ts";
import { errorMessage } from "../../core/errors.ts";
import { resolveHost } from "../../runtime/host_addresses.ts";
import { formatHostPort } from "../server/server_config.ts";
import { sendPeerQuestion } from "./client.ts";
import { type PeerAnswer, signQuestion, verifyAnswer } from "./peer_secret.ts";
import { DEFAULT_GATEWAY_PORT } from "./protocol.ts";

const NO_VALID_ANSWER = "it has another secret, or runs without --peers";

export type PeerReply = (PeerAnswer | { readonly state: "unknown"; readonly reason: string }) & {
  /** The entry of the list, as HOST:PORT. */
  readonly name: string;
  /** The name, or one of its IP addresses if it has several. */
  readonly address: string;
};

interface SurveyOptions {
  /** The public nkey of a member that asks whether it was forgotten. */
  readonly key?: string | undefined;
  readonly resolve?: typeof resolveHost;
}

/**
 * Returns a reply for each address of each name, in the order of the list. Aborting the signal ends the wait, and the
 * missing replies are then "unknown".
 */
export async function surveyPeers(
  peers: readonly string[],
  secret: string,
  signal: AbortSignal,
  { key, resolve = resolveHost }: SurveyOptions = {},
): Promise<PeerReply[]> {
  const ask = async (name: string, address: string): Promise<PeerReply> => {
    const question = { nonce: randomUUID(), key };
    try {
      signal.throwIfAborted();
      const signed = await sendPeerQuestion(address, signQuestion(question, secret), signal);
      const answer = verifyAnswer(signed, question, secret);
      return answer ? { ...answer, name, address } : { state: "unknown", reason: NO_VALID_ANSWER, name, address };
    } catch (error) {
      return { state: "unknown", reason: errorMessage(error), name, address };
    }
  };
  const replies = listPeerAddresses(peers).map(async (name) => {
    const { host, port } = parseHostPort(name)!;
    // The connection then reports the failure, unless an HTTP proxy can resolve the name.
    const addresses = selectAddresses(await resolve(host, signal).catch(() => []), port);
    return await Promise.all((addresses.length > 1 ? addresses : [name]).map((address) => ask(name, address)));
  });
  return (await Promise.all(replies)).flat();
}

/** Returns the entries of --peers as HOST:PORT. */
export function listPeerAddresses(peers: readonly string[]): string[] {
  return [...new Set(peers.map((peer) => parseHostPort(peer) ? peer : `${peer}:${DEFAULT_GATEWAY_PORT}`))];
}

/** A name may stand for several nodes. Only one IP version counts, because a gateway need not listen on both. */
function selectAddresses(found: readonly string[], port: number): string[] {
  const ipv4 = found.filter((address) => isIPv4(address));
  return (ipv4.length > 0 ? ipv4 : found).map((host) => formatHostPort({ host, port })).sort();
}
