/**
 * Lets a node reach its own broker without its own gateway, which would encrypt and copy every message in another
 * thread. The connection keeps the gateway's address, so it fails over to other gateways as usual.
 */

export interface BrokerEndpoint {
  readonly host: string;
  readonly port: number;
}

/** Returns the loopback address to which a gateway of this process forwards clients, given that gateway's HOST:PORT. */
export type GatewayBypass = (gateway: string) => Promise<BrokerEndpoint> | undefined;

const bypasses = new Set<GatewayBypass>();

/** Applies to the connections that this process makes until the signal is aborted. */
export function addGatewayBypass(bypass: GatewayBypass, signal: AbortSignal): void {
  bypasses.add(bypass);
  signal.addEventListener("abort", () => bypasses.delete(bypass), { once: true });
}

export function findBrokerBehind(gateway: string): Promise<BrokerEndpoint> | undefined {
  return bypasses.values().map((bypass) => bypass(gateway)).find((broker) => broker !== undefined);
}
