/**
 * Marmot as a library: replicates an SQLite database from within a Node, Bun or Deno program.
 *
 * ```ts
 * import { DatabaseSync } from "node:sqlite";
 * import { startNode } from "marmot";
 *
 * const node = await startNode({ dbPath: "app.db" });
 * const db = new DatabaseSync("app.db", { timeout: 5000 });
 * db.exec("CREATE TABLE IF NOT EXISTS notes(id TEXT PRIMARY KEY, body TEXT)");
 * db.prepare("INSERT INTO notes VALUES (?, 'hello')").run(crypto.randomUUID());
 * await node.settled({ on: "all nodes" }); // wait until every node has applied the writes
 * console.log(node.status().shards);
 * await node.stop();
 * ```
 *
 * By default, the node runs an embedded broker. To add a node on another machine, create an invitation with
 * `node.invite()` and call `startNode({ dbPath: "app.db", join: invitation })` there. The new node downloads the
 * database before it starts. To use an external NATS server instead, set `natsUrl`.
 *
 * `for await (const { changes } of node.changes())` iterates over the changes received from other nodes. With
 * `http: "127.0.0.1:9180"`, the node serves health checks, Prometheus metrics and a dashboard at that address (see
 * docs/reference/http.md).
 *
 * `node.failed` resolves if the node cannot continue because another process has taken its identity. An unreachable
 * broker, a full disk or a table that rejects changes does not stop the node; `node.status()` reports these problems.
 *
 * Other processes may write to the database with any SQLite library. The process that runs the node must use
 * node:sqlite, or bun:sqlite on Linux, and must not open the file in any other way, because using a second copy of
 * SQLite or closing another descriptor of the file releases SQLite's locks. If your program uses better-sqlite3, run the
 * node in a separate process instead: `marmot run app.db -- node server.js`.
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
export { cloneDatabase, type CloneOptions } from "./src/snapshot/clone.ts";
export { type ConflictReport, type ConflictSide, listConflicts, restoreConflict } from "./src/node/admin/conflicts.ts";
export { formatConflicts } from "./src/node/admin/conflict_format.ts";
export { BrokerUnreachableError, EXIT, type ExitCode, MarmotError } from "./src/core/errors.ts";
export { LeaseUnavailableError, OutcomeUnknownError } from "./src/core/write_lease_interface.ts";
export type { NodePlace } from "./src/state/data_directory.ts";
export type { NodeOptions } from "./src/node/options.ts";
export type { ClusterOptions, StartOptions } from "./src/app/library/options.ts";
export type { InviteOptions, Node, Settling, WaitOptions } from "./src/app/library/node_interface.ts";
export { startNode } from "./src/app/library/start_node.ts";
export { type BrokerOptions, connectBroker } from "./src/nats/jetstream_broker.ts";
export { type EmbeddedServer, type ServerOptions, startServer } from "./src/broker/server/supervisor.ts";
export type { EventCount, Problem } from "./src/core/problems.ts";
export type { ListedFault as Fault } from "./src/cluster/fault_records.ts";
export type { Clock, Log, LogFields, Random, Runtime } from "./src/core/runtime_interface.ts";
export { systemRuntime } from "./src/runtime/system_runtime.ts";
export {
  formatStatus,
  type LeaseStatus,
  type NodeStatus,
  readStatus,
  type ShardStatus,
  type StatusReport,
} from "./src/state/status.ts";

// The types that the exports above name. The package declares nothing else; see packaging/npm/declarations.js.
export type { IssuedInvitation } from "./src/app/create_invitation.ts";
export type { CertificateFiles } from "./src/broker/server/certificate.ts";
export type { InspectorTarget } from "./src/broker/server/cluster_view.ts";
export type { ClusterOptions as ServerClusterOptions, LeafOptions } from "./src/broker/server/server_config.ts";
export type { RecordedFault, RefusalCode } from "./src/cluster/fault_records.ts";
export type { ListedNode } from "./src/cluster/node_directory.ts";
export type { NodeReport } from "./src/cluster/node_report.ts";
export type { VersionVector } from "./src/cluster/version_vector.ts";
export type { HostPort } from "./src/config/value_parsers.ts";
export type { BrokerDisk, DatabaseStreams, Messenger, TablePlacement } from "./src/core/broker_interface.ts";
export type { MessageRange, StreamReplica } from "./src/core/change_stream_interface.ts";
export type { FaultCode } from "./src/core/fault_codes.ts";
export type { ProblemCode, Subject } from "./src/core/problems.ts";
export type {
  ApplicationState,
  AutoRoute,
  BlockingRoute,
  ProxyOutcome,
  ProxyReport,
  ProxyStatus,
  ResponseTime,
  WritingRoute,
} from "./src/core/proxy_report.ts";
export type { Role } from "./src/core/roles.ts";
export type { Progress, ProgressAmount, ProgressReport, Watcher } from "./src/core/runtime_interface.ts";
export type { BlockBucket, Store } from "./src/core/store_interface.ts";
export type { TablePatterns } from "./src/core/table_filter.ts";
export type { LeaseUse, UnavailableReason, UnknownOutcomeReason } from "./src/core/write_lease_interface.ts";
export type { NatsBroker } from "./src/nats/jetstream_broker.ts";
export type { NatsAuth, NatsOptions, NatsTls, StreamsOptions } from "./src/nats/options.ts";
export type { CleanUpResult } from "./src/node/admin/cleanup.ts";
export type { ConflictFormatOptions } from "./src/node/admin/conflict_format.ts";
export type { NodeBase } from "./src/node/options.ts";
export type { ReplicationSettings } from "./src/replication/settings.ts";
export type { SchemaReport } from "./src/schema/admin.ts";
export type { SchemaMode } from "./src/schema/cluster_schema.ts";
export type { Retention } from "./src/snapshot/retention.ts";
export type { SnapshotPlan } from "./src/snapshot/scheduler.ts";
export type { IdMode } from "./src/sqlite/metadata/autoincrement_policy.ts";
export type {
  ConflictFilter,
  ConflictKind,
  RenumberedTable,
  Renumbering,
  Resolution,
} from "./src/sqlite/metadata/conflicts.ts";
export type { ContestedColumn } from "./src/sqlite/metadata/contested_columns.ts";
export type { MergeMode } from "./src/sqlite/metadata/merge_policy.ts";
export type { RemoteOverflow } from "./src/sqlite/metadata/overflow_summary.ts";
export type { ParkedTable } from "./src/sqlite/metadata/parked_changes.ts";
export type { BackupStop, StoreName } from "./src/state/backup_file.ts";
export type { CommitWaitReason } from "./src/state/commit_request.ts";
export type { DatabasePaths } from "./src/state/database_paths.ts";
export type { Fault as NodeFault } from "./src/state/faults.ts";
export type { FileBacklog } from "./src/state/file_backlog.ts";
export type { Redundancy } from "./src/state/redundancy_file.ts";
export type { ConflictCounts, MigrationStatus, TableTraffic } from "./src/state/status.ts";
export type { LastVerified, OrphanedRows } from "./src/state/verify_report.ts";
export type { LastAccepted } from "./src/wire/acceptance.ts";
export type { LeaseState } from "./src/wire/lease_records.ts";
