/**
 * Marmot as a library: replicates a SQLite file from inside a program of Node, Bun or Deno.
 *
 * ```ts
 * import { DatabaseSync } from "node:sqlite";
 * import { startNode } from "marmot";
 *
 * const node = await startNode({ dbPath: "app.db" });
 * const db = new DatabaseSync("app.db", { timeout: 5000 });
 * db.exec("CREATE TABLE notes(id TEXT PRIMARY KEY, body TEXT); INSERT INTO notes VALUES ('a', 'hello')");
 * await node.settled({ on: "all nodes" }); // every node has what was written so far
 * console.log(node.status().shards);
 * await node.stop();
 * ```
 *
 * Without more it runs a broker of its own. `startNode({ dbPath: "app.db", join: LINE })`, on another machine, joins its
 * cluster with the line that `marmot invite app.db` prints, and gets the database first; `natsUrl` is for a NATS server of your
 * own.
 *
 * `for await (const { changes } of node.changes())` returns what arrives from other nodes. With `http: "127.0.0.1:9180"` the
 * node answers health checks and Prometheus there, and shows a page (docs/MONITORING.md).
 *
 * `node.failed` resolves when the node can't go on by itself, because another process has its identity. A broker that is
 * away, a full disk, or a table that changes can't be applied to do not end a node: `status` tells of them.
 *
 * Other processes may write to the file with any SQLite library. This one must use node:sqlite, and open the file in no
 * other way: a second copy of the SQLite library, or a file descriptor that is closed, would drop the locks of the first. A
 * program with better-sqlite3 or bun:sqlite is run beside its node instead: `marmot run app.db -- node server.js`.
 */
export type { ArrivedChange, ArrivedTransaction, ChangesOptions, ColumnValue } from "./src/node/change_feed.ts";
export type { Broker, Lease, Placement, Registry } from "./src/core/broker_interface.ts";
export type {
  ChangeStream,
  MessageIdentity,
  StreamMessage,
  StreamState,
  Subscription,
} from "./src/core/change_stream_interface.ts";
export { cleanUp, type CleanUpOptions } from "./src/node/admin/cleanup.ts";
export { cloneDatabase, type CloneOptions } from "./src/backup/snapshot/clone.ts";
export {
  type ConflictReport,
  type ConflictSide,
  formatConflicts,
  listConflicts,
  restoreConflict,
} from "./src/node/admin/conflicts.ts";
export { BrokerUnreachableError, EXIT, type ExitCode, MarmotError } from "./src/core/errors.ts";
export type { NodePlace } from "./src/state/data_directory.ts";
export type { NodeOptions } from "./src/node/options.ts";
export type { ClusterOptions, StartOptions } from "./src/app/library/options.ts";
export { type Node, type Settling, startNode } from "./src/app/library/start_node.ts";
export { type BrokerOptions, connectBroker } from "./src/nats/jetstream_broker.ts";
export { type EmbeddedServer, type ServerOptions, startServer } from "./src/broker/server/supervisor.ts";
export type { EventCount, Problem } from "./src/core/problems.ts";
export type { Clock, Log, LogFields, Random, Runtime } from "./src/core/runtime_interface.ts";
export { systemRuntime } from "./src/runtime/system_runtime.ts";
export { formatStatus, type NodeStatus, readStatus, type ShardStatus, type StatusReport } from "./src/state/status.ts";
