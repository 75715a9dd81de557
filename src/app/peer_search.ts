/** Lets a node without a cluster ask and answer the nodes of --peers, until it can join a cluster or create one. */
import { createGatewayCertificates } from "../broker/gateway/certificate_authority.ts";
import { answerQuestion, readPeerSecret } from "../broker/gateway/peer_secret.ts";
import { surveyPeers } from "../broker/gateway/peer_survey.ts";
import type { JoinResponse } from "../broker/gateway/protocol.ts";
import { parseJoinRequest } from "../broker/gateway/server.ts";
import { startTlsProxy, type TlsProxy } from "../broker/gateway/tls_proxy.ts";
import { formatHostPort, type HostPort } from "../broker/server/server_config.ts";
import { BrokerUnreachableError, errorMessage, EXIT, MarmotError, unlessFailing } from "../core/errors.ts";
import { waitForBroker } from "../core/retry.ts";
import { lockForStart } from "../state/data_directory.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { markStarting, recordStartupWait } from "../state/startup.ts";
import { type MemberReply, WaitingNode } from "./founding_decision.ts";
import { getGatewayAddress } from "./local_addresses.ts";
import { type HoldingsContext, readHoldings } from "./node_holdings.ts";

const WAIT_MESSAGE = "waiting for the listed nodes";

/**
 * Waits without a deadline. The node no longer answers once this has returned.
 * @param mayFound false for a node that only joins. It does not answer, so it blocks a new cluster if it is listed.
 * @returns the members that have answered, or "found" if this node is to create the cluster
 * @throws MarmotError if the secret, the data directory or the gateway's address is unusable
 */
export async function searchPeers(
  context: HoldingsContext,
  mayFound: boolean,
): Promise<readonly MemberReply[] | "found"> {
  const { given: { config }, runtime: { clock, log }, signal } = context;
  let secret = readPeerSecret(config.peerSecretFile!);
  const place = { ...resolveDatabasePaths(config.dbPath!), created: false };
  await using stack = new AsyncDisposableStack();
  // Otherwise this process could answer that it has no cluster while another one joins with the same disk.
  stack.adopt(lockForStart(place, `${place.dbPath}: another Marmot process is using it`), (lock) => lock.release());
  stack.use(markStarting(place.folder, log, WAIT_MESSAGE));
  let holdings = await readHoldings(context);
  const node = new WaitingNode(() => holdings);
  if (mayFound) {
    const answer = (question: unknown) => answerQuestion(question, secret, () => node.answer());
    stack.adopt(await listenForQuestions(getGatewayAddress(config), answer), (listener) => listener.close());
  }
  const decide = async () => {
    // The operator may correct the secret, or provide or remove a database, while the node waits.
    secret = readPeerSecret(config.peerSecretFile!);
    holdings = await readHoldings(context, holdings);
    const decision = await node.decide(() => surveyPeers(config.peers, secret, signal));
    signal.throwIfAborted();
    if (decision.action === "wait") throw new BrokerUnreachableError(decision.reason);
    return decision.action === "join" ? decision.members : decision.action;
  };
  const onWait = (reason: string | undefined) => recordStartupWait(place.folder, log, reason);
  return await waitForBroker(WAIT_MESSAGE, decide, { clock, log, onWait }, signal);
}

/** Opens a gateway without a broker. Nobody needs to trust its certificate, because its answers are signed. */
async function listenForQuestions(listen: HostPort, answer: (question: unknown) => unknown): Promise<TlsProxy> {
  const respond = (text: string) => {
    const peer = unlessFailing(() => answer(parseJoinRequest(text).peer));
    return Promise.resolve(JSON.stringify({ refusal: "this node has no cluster yet", peer } satisfies JoinResponse));
  };
  const settings = { ...await createGatewayCertificates(), listen };
  return await startTlsProxy(settings, { clients: undefined, routes: undefined }, respond).catch((cause) => {
    throw new MarmotError(
      `Cannot listen for the other nodes on ${formatHostPort(listen)}: ${errorMessage(cause)}. Free that address, or ` +
        "set --broker-addr to the one that --peers has for this node.",
      EXIT.usage,
      { cause },
    );
  });
}
