/** Lets a disconnected member find its cluster through its invitation, after all brokers that it knew were replaced. */
import { findGateways } from "../broker/gateway/client.ts";
import type { Invitation } from "../broker/gateway/invitation.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { runTask } from "../core/task_runner.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import type { BrokerProvider } from "./broker_provider.ts";
import { saveFoundGateways } from "./known_gateways.ts";

const SEARCH_INTERVAL_MS = 10_000;

/** The search sends no secret and does not use up the invitation. Each connection attempt reads its result. */
export function withGatewaySearch(
  provider: BrokerProvider,
  invitation: Invitation,
  dbPath: string,
  runtime: Runtime,
): BrokerProvider {
  const { folder } = resolveDatabasePaths(dbPath);
  const closed = new AbortController();
  let isConnected = false;
  const run = async () => {
    if (isConnected) return;
    const found = await findGateways(invitation, closed.signal);
    // The issuer is either trusted already, or has been removed and must not vouch for itself.
    if (isConnected || found.authorities[0] === invitation.authority || !saveFoundGateways(folder, found)) return;
    runtime.log.info("found the cluster's current brokers through the invitation", { broker: found.addresses[0] });
  };
  const task = { name: "find the cluster's brokers", intervalMs: SEARCH_INTERVAL_MS, startsAsleep: true, run };
  void runTask(task, { runtime, signal: closed.signal });
  return {
    ...provider,
    async connect(place, signal) {
      isConnected = false;
      const broker = await provider.connect(place, signal);
      broker.onConnection((state) => isConnected = state);
      return broker;
    },
    close() {
      closed.abort();
      return provider.close();
    },
  };
}
