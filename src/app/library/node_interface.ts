/** Defines the node that the library's `startNode` returns. */
import type { Role } from "../../core/roles.ts";
import type { NodeBase } from "../../node/options.ts";
import type { IssuedInvitation } from "../create_invitation.ts";

/** The options of a method that waits, also through an outage of the broker. */
export interface WaitOptions {
  /** Aborts the wait, as does a stop of the node. The promise then rejects. */
  readonly signal?: AbortSignal;
}

/** The options of `Node.settled`. */
export interface Settling {
  /**
   * What to wait for. With "this node", the default, the writes have been ordered in the stream, so every node will
   * eventually apply them. With "all nodes", every node has applied them.
   */
  readonly on?: "this node" | "all nodes";
  /** Aborts the wait. The promise then rejects with an error that describes what is still outstanding. */
  readonly signal?: AbortSignal;
}

/** The options of `Node.invite`, equivalent to the flags of `marmot invite`. */
export interface InviteOptions {
  /** The number of nodes that may use the invitation. Defaults to one. */
  readonly uses?: number;
  /** How long the invitation is valid. Defaults to "1h". */
  readonly expires?: string;
  /** The HOST:PORT at which the new node can reach the cluster. Defaults to the addresses of all brokers. */
  readonly address?: string;
  /** Restricts the new node, which is a full member by default. */
  readonly role?: Role;
}

/** A running node. With `await using`, it stops at the end of the block. */
export interface Node extends NodeBase, AsyncDisposable {
  /**
   * Resolves once all transactions committed before the call have been published and read back from the stream.
   * With `{ on: "all nodes" }`, it also waits until every node has applied them. This includes stopped nodes, so the
   * wait lasts until they return.
   */
  settled(until?: AbortSignal | Settling): Promise<void>;
  /** Resolves with this node's position, once all transactions committed before the call have been published. */
  position(options?: WaitOptions): Promise<string>;
  /**
   * Resolves once this node has applied everything up to a position, which can come from any node of the cluster.
   *
   * ```ts
   * await reader.waitFor(await writer.position(), { signal: AbortSignal.timeout(5000) });
   * ```
   */
  waitFor(position: string, options?: WaitOptions): Promise<void>;
  /**
   * Creates an invitation for a new node, as `marmot invite` does. Keep it secret.
   *
   * ```ts
   * const { invitation } = await first.invite();
   * const second = await startNode({ dbPath: "other.db", join: invitation });
   * ```
   */
  invite(options?: InviteOptions): Promise<IssuedInvitation>;
  /**
   * Makes the cluster add up concurrent changes of an integer column, as `marmot merge TABLE --sum COLUMN` does.
   * Resolves once this node does so. That is at once if it already does, so a program can call it at every start.
   */
  declareSum(table: string, column: string, options?: WaitOptions): Promise<void>;
}
