/** What the sidecar calls if it has a store. See docs/internals/backup.md. */
export { createBackup } from "./backup_tasks.ts";
export { finalSequences, findRecoveryPoint } from "./restore/recovery_points.ts";
export { findEarlierBackup, restoreOnStart } from "./restore_on_start.ts";
export { openAuxiliaryStore } from "./stores/auxiliary_store.ts";
export { openStore } from "./stores/open_store.ts";
export { announceTakeover, readWriter } from "./stores/writer_record.ts";
