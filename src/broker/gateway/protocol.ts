/** Defines the messages of the join protocol. They are sent as JSON, so their property names must not change. */
import type { Rejection } from "./store.ts";

export const DEFAULT_GATEWAY_PORT = 4223;

/** A request to a gateway. */
export interface JoinRequest {
  /** An invitation secret or a cluster secret. It is empty for probes and queries. */
  readonly secret: string;
  /** The requester's public nkey. */
  readonly key: string;
  /** The requester's host name and database path, for display. */
  readonly name: string;
  /** A signature that proves ownership of `key`. See key_proof.ts. */
  readonly proof?: string | undefined;
  /** Requests a voucher for the invitation with this ID. */
  readonly invitation?: string;
  /** Requests the gateway's revocations instead of membership. */
  readonly revocations?: true;
  /** The requester's gateway addresses, with its own key and proof. See address_exchange.ts. */
  readonly announcement?: unknown;
  /** Asks whether the node has a cluster. See peer_secret.ts. */
  readonly peer?: unknown;
}

/** A gateway's response: the flags for an admitted node, or a rejection, which also carries query results. */
export type JoinResponse =
  | { readonly flags: readonly string[] }
  | Rejection & {
    /** Present if the gateway's cluster knows the invitation. See voucher.ts. */
    readonly voucher?: unknown;
    /** This gateway's revoked public nkeys and invitation IDs, if requested. Neither is a secret. */
    readonly revoked?: readonly string[];
    /** The ID of the gateway node's broker cluster, if the requester is also a member. */
    readonly cluster?: string | undefined;
    /** The IDs of the clusters that the gateway's node has taken over. */
    readonly over?: readonly string[];
    /**
     * The state that the requester needs to rejoin that cluster, if it has proven its key. It is null while the state
     * is unavailable.
     */
    readonly part?: unknown;
    /** The addresses of this gateway and the other brokers' gateways, if an announcement was accepted. */
    readonly gateways?: unknown;
    /** The answer to `peer`, if the node has the same secret. */
    readonly peer?: unknown;
  };
