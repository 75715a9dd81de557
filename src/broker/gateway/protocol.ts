/** The messages of the join protocol. */
import type { Rejection } from "./store.ts";

/** What a node says that wants to become a member, as JSON. */
export interface JoinRequest {
  readonly secret: string;
  /** its public nkey */
  readonly key: string;
  /** machine and database, for people */
  readonly name: string;
  /** that the key is its own: see proof.ts */
  readonly proof?: string | undefined;
  /** Requests the gateway's revocations instead of membership. */
  readonly revocations?: true;
}

/** What it is told. */
export type JoinAnswer =
  | { readonly flags: readonly string[] }
  | Rejection & {
    /** This gateway's revoked public nkeys and invitation IDs, if requested. Neither is a secret. */
    readonly revoked?: readonly string[];
    /** of the three brokers that this node's is one of, if that of the node that asks is, too */
    readonly cluster?: string | undefined;
    /** ids of the clusters that this node has taken over */
    readonly over?: readonly string[];
    /** what the node that asks may have forgotten of that cluster, if it has proven who it is; null when nobody knows it for now */
    readonly part?: unknown;
  };
