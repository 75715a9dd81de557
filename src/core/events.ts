/** Defines the one-off events that a node logs and counts. Ongoing conditions are tracked in problems.ts. */

interface EventDefinition {
  /** Identifies the event in logs, `status --json` and metrics. Alerts match it, so it must never change. */
  readonly code: string;
  /**
   * The identifier of earlier releases, which must not change either. Events with the same code have the same name, and
   * share a counter.
   */
  readonly name: string;
  readonly level: "info" | "warn" | "error";
  /** The log message, which may be reworded. */
  readonly message: string;
}

export type EventCode = keyof typeof EVENTS;

export const EVENTS = {
  // Node lifecycle
  databaseReopened: {
    code: "database_reopened",
    name: "starting again on the database as it is now",
    level: "warn",
    message: "reopening the database and restarting replication",
  },
  databaseReplaced: {
    code: "database_replaced",
    name: "the database differed from the cluster's and was replaced",
    level: "warn",
    message: "the database file did not have the cluster's rows; kept a copy and replaced it with another node's. " +
      "To import a file, use `marmot import FILE`, or `marmot lock --maintenance -- COMMAND` for a command that " +
      "replaces it",
  },
  databaseRolledBack: {
    code: "database_rolled_back",
    name:
      "the database is an older copy: what the cluster changed since then comes back over its rows. That is right after a lost disk. It does not undo a mistake: for that, write the old rows again, on any node",
    level: "warn",
    message: "database was restored from an older copy; newer changes from the cluster will overwrite its rows. " +
      "This is expected after a power cut or a disk failure. To undo a mistake, write the old rows again on any node",
  },

  // Write lease
  leaseHolderSilent: {
    code: "lease_holder_silent",
    name: "write lease holder is silent",
    level: "warn",
    message: "revoking the write lease of a node that does not respond",
  },
  leaseRevoked: {
    code: "lease_revoked",
    name: "write lease was revoked",
    level: "warn",
    message: "this node's write lease was revoked",
  },
  uploadsSetAside: {
    code: "uploads_set_aside",
    name: "uploads were set aside",
    level: "warn",
    message: "set aside uploads that only this node has, because the cluster has continued without them; " +
      "copy back any that you need",
  },
  requestChangedSchema: {
    code: "request_changed_schema",
    name: "a request changed the schema",
    level: "warn",
    message: "the schema changed during a request; if the application caches its schema, restart it on the other " +
      "nodes or run it with --exclusive",
  },
  rewindStarted: {
    code: "rewind_started",
    name: "rewind started",
    level: "warn",
    message: "discarding unconfirmed writes and restoring their rows",
  },
  rewindCompleted: {
    code: "rewind_completed",
    name: "rewind completed",
    level: "warn",
    message: "unconfirmed writes were discarded; `marmot conflicts` lists their rows",
  },
  migrationDiscarded: {
    code: "migration_discarded",
    name: "migration discarded",
    level: "error",
    message:
      "this node's migration was not committed, so the node returns to the cluster's schema; run it again unless another node has run it",
  },
  migrationRepeated: {
    code: "migration_repeated",
    name: "migration repeated",
    level: "warn",
    message:
      "another node has run this migration first; its result counts, and this node keeps its other writes. If the migration inserts rows, check for duplicates",
  },
  migrationRowsReceived: {
    code: "migration_rows_received",
    name: "rows of a missing migration",
    level: "warn",
    message:
      "receiving rows of a migration that this node has not run; the application may skip it, or convert the rows twice. Bring all nodes to the same schema, and then replicate it",
  },
  rowsRenumbered: {
    code: "rows_renumbered",
    name: "rows renumbered",
    level: "warn",
    message:
      "new rows have other IDs, because other nodes use theirs; only declared foreign keys have followed, and `marmot conflicts` lists the old and new IDs",
  },
  uncapturedWritesReplaced: {
    code: "uncaptured_writes_replaced",
    name: "uncaptured writes replaced",
    level: "warn",
    message:
      "these tables had no triggers after a rebuild, so any updates and deletes of that time are undone; see `marmot conflicts`. To shorten that time, start the application with `marmot run`",
  },
  rowsDoNotFit: {
    code: "rows_do_not_fit",
    name: "rows do not fit a migration",
    level: "error",
    message: "writes that a migration had not seen do not fit its result; `marmot conflicts` lists their rows",
  },
  uniqueIndexDropped: {
    code: "unique_index_dropped",
    name: "UNIQUE index dropped",
    level: "error",
    message: "the cluster's rows violate a UNIQUE index that only some nodes had; fix the rows and create it again",
  },
  localIndexDropped: {
    code: "local_index_dropped",
    name: "local index dropped",
    level: "warn",
    message: "an index that only this node had does not fit a migration and was dropped",
  },
  columnValuesUncertain: {
    code: "column_values_uncertain",
    name: "replaced columns may have old values",
    level: "warn",
    message:
      "if this node's migration has replaced or dropped these columns, old values may return; the file has its own values",
  },
  sumUncertain: {
    code: "sum_uncertain",
    name: "sums may be inexact",
    level: "warn",
    message: "some changes to the --sum columns of this table may not be counted exactly once; recompute the columns",
  },
  localTableOutdated: {
    code: "local_table_outdated",
    name: "local table outdated",
    level: "warn",
    message: "a migration's rows arrived without firing the triggers that fill this unreplicated table; refill it",
  },
  localRowsSetAside: {
    code: "local_rows_set_aside",
    name: "local rows set aside",
    level: "warn",
    message: "rows of unreplicated tables do not fit a migration and were removed; the file has the former tables",
  },
  rewindOverflowed: {
    code: "rewind_overflowed",
    name: "discarded rows exceed the conflict log",
    level: "warn",
    message: "the conflict log is full, so `marmot conflicts` lists some discarded rows only on this node",
  },
  conflictOverflowFailed: {
    code: "conflict_overflow_failed",
    name: "conflict log exceeds its limits",
    level: "warn",
    message:
      "cannot write the overflow file, so its entries stay in the database; free disk space, or move a damaged file away",
  },

  // Resync and stream recovery
  resyncStarted: {
    code: "resync_started",
    name: "the streams have left this node behind: it gets its state from another one",
    level: "warn",
    message: "node cannot catch up from the stream; resyncing from another node",
  },
  replicaResyncStarted: {
    code: "replica_resync_started",
    name: "read-only replica is resyncing",
    level: "info",
    message: "tables of this read-only replica were changed locally; resyncing from another node",
  },
  overwrittenFileResyncStarted: {
    code: "overwritten_file_resync",
    name: "overwritten file is resyncing",
    level: "info",
    message: "the database file of this device was overwritten; checking it and resyncing from another node",
  },
  resyncCompleted: {
    code: "resync_completed",
    name: "the streams had left this node behind: it has got its state from another one",
    level: "warn",
    message: "resync from another node completed",
  },
  oldChangesSetAside: {
    code: "old_changes_set_aside",
    name: "pending changes of an older copy were set aside",
    level: "warn",
    message: "pending changes may already have been published, because the database is an older copy or a power " +
      "failure has cut off the record of sent changes; kept a copy and taking the cluster's rows. " +
      "Unpublished writes from before Marmot's start are only in that copy",
  },
  conflictsUnchecked: {
    code: "conflicts_unchecked",
    name: "conflicts of published changes are unknown",
    level: "warn",
    message: "the resync skips changes that this node has published but not read back. If they replaced another " +
      "node's concurrent writes, `marmot conflicts` may not list those; check this node's last edits of these tables",
  },
  lostChangesRepublished: {
    code: "lost_changes_republished",
    name: "changes that the broker had lost were published again",
    level: "warn",
    message: "the cluster had continued without changes that this node has; kept a copy and publishing them again",
  },
  uncapturedWritesLost: {
    code: "uncaptured_writes_lost",
    name: "what was written to these tables without triggers, while the node got its state from another one, is gone",
    level: "warn",
    message: "writes made to these tables without capture triggers during the resync were lost",
  },
  streamTruncated: {
    code: "stream_truncated",
    name: "a stream has lost changes that this node has",
    level: "warn",
    message: "stream is missing changes that this node has applied",
  },
  streamReinitialized: {
    code: "stream_reinitialized",
    name: "a stream had lost changes: it begins anew with the state of this node",
    level: "warn",
    message: "truncated stream was reinitialized from this node's state",
  },
  streamResumed: {
    code: "stream_resumed",
    name: "streams began anew with the state that this node has, too: it follows them",
    level: "info",
    message: "streams were reinitialized from a state that matches this node's; resuming replication",
  },

  // Capture and apply
  idBlockOverrun: {
    code: "id_block_overrun",
    name: "an insert ran past its ID block",
    level: "warn",
    message: "an insert ran past this node's ID block, so its rows can collide with those that other nodes insert at " +
      "the same time; enlarge the blocks with `marmot ids --block SIZE`",
  },
  backlogSplit: {
    code: "backlog_split",
    name: "a large backlog piled up while Marmot was down: it is published in pieces",
    level: "warn",
    message: "large backlog accumulated while Marmot was stopped; publishing it in several batches",
  },
  batchSplit: {
    code: "batch_split",
    name: "a large batch would hold the write lock for longer than --max-lock: it is applied in several transactions",
    level: "info",
    message: "batch would hold the write lock longer than --max-lock; applying it in several transactions",
  },
  rowsSetAside: {
    code: "device_rows_set_aside",
    name: "rows of a device were set aside",
    level: "warn",
    message: "a device has published rows that do not fit this node's tables, and they were not applied. " +
      "`marmot conflicts DATABASE` on a full member lists them as skipped",
  },
  changesSkipped: {
    code: "changes_skipped",
    name: "changes are skipped",
    level: "info",
    message: "skipping incoming changes",
  },

  // Repair and verification
  foreignKeysRepaired: {
    code: "foreign_keys_repaired",
    name: "rows refer to the same record of another node, which has displaced theirs",
    level: "info",
    message: "updated foreign keys that referenced a displaced row to reference its replacement",
  },
  deleteActionsApplied: {
    code: "delete_actions_applied",
    name: "ON DELETE actions were applied",
    level: "warn",
    message: "applied ON DELETE actions to rows whose parent was removed concurrently; see `marmot conflicts`",
  },
  deleteActionRejected: {
    code: "delete_action_rejected",
    name: "an ON DELETE action was rejected",
    level: "warn",
    message: "cannot apply an ON DELETE action; run `marmot doctor` to find the orphaned rows",
  },
  referencesUncertain: {
    code: "references_uncertain",
    name: "pending rows may refer to changed IDs",
    level: "warn",
    message: "pending rows may refer to rows that were set aside, and that the cluster has under other IDs or not " +
      "at all; compare their parents with the kept copy",
  },
  orphansAdopted: {
    code: "orphans_adopted",
    name: "orphans reference new rows",
    level: "warn",
    message:
      "new rows have the IDs of deleted rows, whose orphans now reference them; check the rows with these values",
  },
  foreignKeyUnrepaired: {
    code: "foreign_key_unrepaired",
    name:
      "a row refers to a displaced one still: with the record that took its place, another row would be there twice",
    level: "warn",
    message: "a row still references a displaced row; updating its foreign key would create a duplicate",
  },
  rowsDiffer: {
    code: "rows_differ",
    name: "rows differ between nodes: `marmot verify` names them",
    level: "warn",
    message: "rows differ between nodes; run `marmot verify` to list them",
  },
  nodeDiverged: {
    code: "node_diverged",
    name: "one node alone has other rows in a table: it was written to without triggers, or its disk is damaged",
    level: "warn",
    message: "table differs on a single node; it was modified without capture triggers, or that node's disk is damaged",
  },

  // Backup
  snapshotStored: {
    code: "snapshot_stored",
    name: "a snapshot was stored",
    level: "info",
    message: "snapshot stored",
  },
  archiveIncomplete: {
    code: "archive_incomplete",
    name: "the store has lost changes: they are stored again",
    level: "warn",
    message: "archived changes are missing from the store; archiving them again",
  },
  storeReplaced: {
    code: "store_replaced",
    name: "the archive continues in another store",
    level: "warn",
    message: "archiving to a different store than before; the previous one gets no more changes. If that is not " +
      "intended, check --store and that its disk is mounted",
  },
  archiveDisconnected: {
    code: "archive_disconnected",
    name: "no snapshot in the store leads to the last changes there: those before them are stored again",
    level: "warn",
    message: "archive has a gap between the snapshots and its latest changes; archiving the earlier changes again",
  },

  // Installation of change logs and capture triggers
  backfillQueued: {
    code: "backfill_queued",
    name: "existing rows will be published",
    level: "info",
    message: "queued existing rows for publishing",
  },
  tableAdded: {
    code: "table_added",
    name: "table is new and captured",
    level: "info",
    message: "capture enabled for new table",
  },
  tableRenamed: {
    code: "table_renamed",
    name: "table was renamed",
    level: "info",
    message: "table renamed",
  },
  tableDropped: {
    code: "table_dropped",
    name: "table was dropped",
    level: "info",
    message: "table dropped",
  },
  captureResumed: {
    code: "capture_resumed",
    name: "table is captured again",
    level: "info",
    message: "capture resumed for table",
  },
  tableIncluded: {
    code: "capture_resumed",
    name: "table is captured again",
    level: "warn",
    message: "capture enabled for previously excluded table",
  },
  columnAdded: {
    code: "column_added",
    name: "column is captured",
    level: "info",
    message: "capture enabled for new column",
  },
  columnRenamed: {
    code: "column_renamed",
    name: "column was renamed",
    level: "info",
    message: "column renamed",
  },
  triggersReordered: {
    code: "triggers_reordered",
    name: "capture triggers were put last again",
    level: "info",
    message: "recreated capture triggers to restore their firing order",
  },
  pendingChangesDiscarded: {
    code: "pending_changes_discarded",
    name: "changes can't be published",
    level: "warn",
    message: "discarded pending changes that cannot be published",
  },
} as const satisfies Record<string, EventDefinition>;

/** Returns the text to show for an event name. A name from another version of Marmot is returned unchanged. */
export function describeEvent(name: string): string {
  return Object.values(EVENTS).find((event) => event.name === name)?.message ?? name;
}
