/** What the core asks of a cluster's broker: one stream for each shard, and a place to agree. */
import type { ChangeStream } from "./change_stream_interface.ts";
import type { Store } from "./store_interface.ts";

/**
 * Two snapshots fit in there, whatever is in them, of databases with this size. A larger one would take too much of the servers'
 * disks, and of their time
 */
export const KEPT_DATABASE_BYTES: number = 512 * 1024 * 1024;
export const KEPT_BYTES: number = 2 * KEPT_DATABASE_BYTES + 32 * 1024 * 1024;

/** Where a table's rows go: each row to the shard of its key, or all of them to one. */
export type Placement = "rows" | "whole";

/** What the cluster agrees about a table. */
export interface Agreement {
  readonly placement: Placement;
  /** the name that its rows are hashed under: a rename must not move them away from what was said of them before */
  readonly home: string;
}

/** Held by one process for a node id; renewed by its holder until released. */
export interface Lease {
  /** aborted, with a MarmotError as reason, when another process took this identity */
  readonly lost: AbortSignal;
  release(): Promise<void>;
}

/** Small facts that all nodes of a cluster agree on, by compare-and-set (a NATS KV bucket). */
export interface Registry {
  /** The first node decides. Rejects with MarmotError (refused) when the cluster has another count of shards. */
  agreeShards(shards: number): Promise<void>;
  /** The first node to ask decides; everyone gets that answer. `table` is compared as given. */
  agreePlacement(table: string, proposal: Agreement): Promise<Agreement>;
  /**
   * Changes a fact that all nodes share. `change` gets its text, undefined when there is none, and returns the new one, or
   * undefined to leave it; it is called again when another node was faster. Resolves with the text that stands.
   * A registry without it is that of a program written for an older Marmot: nodes then have no cluster id.
   */
  change?(key: string, change: (text: string | undefined) => string | undefined): Promise<string | undefined>;
  /**
   * Calls `listener` after each change of a fact, by whichever node, and when the broker is back: one that happened while it was
   * away is not told. @returns a function that ends it
   */
  onChange?(key: string, listener: () => void): () => void;
  /**
   * Takes the lease of a node id. `holder` names the place (machine, database file) this process runs at: a lease left
   * by a process of the same place is taken over, since that place's lock shows that it is gone. A lease of another
   * place is waited for until it expires; if it is renewed, rejects with MarmotError (conflict).
   */
  lease(nodeId: string, nonce: string, holder: string): Promise<Lease>;
  /** Whether a process has the lease of a node id. */
  isLeased?(nodeId: string): Promise<boolean>;
}

/** The disk of an embedded broker, identified by its server name. */
export interface BrokerDisk {
  readonly server: string;
  readonly freeBytes: number;
}

export interface Broker {
  /** one for each shard, in order */
  readonly streams: readonly ChangeStream[];
  readonly registry: Registry;
  /** where nodes hand their database to new ones; a broker of a program written for an older Marmot has none */
  readonly handover?: Store;
  /** where the newest snapshots stay, for nodes that join or heal; it holds `KEPT_BYTES` at most */
  readonly newest?: Store;
  /** what is free on the disk of the server that this node runs itself, bytes; undefined for one that stores nothing */
  freeBytes?(): Promise<number | undefined>;
  /** Adjusts the default size limit of the streams to a disk. Absent if a limit was configured. */
  fitRetention?(disk: BrokerDisk): Promise<void>;
  /** for the log and status: server version and address, without credentials */
  readonly description: string;
  /** name of the server that this node runs itself */
  server?(): string | undefined;
  /** called whenever the connection is lost or back; at once with the present state. @returns a function that ends it */
  onConnection(listener: (connected: boolean) => void): () => void;
  /**
   * Called when its servers can store nothing, with who is missing, and with undefined when they can again. Only a broker that
   * knows its servers has it. @returns a function that ends it
   */
  onTrouble?(listener: (reason: string | undefined) => void): () => void;
  close(): Promise<void>;
}
