/** Default settings shared by the library and the command line. */

export const DEFAULT_SHARDS = 1;
/** The number of consecutive IDs that belong to one node. */
export const DEFAULT_ID_BLOCK = 64;
export const DEFAULT_REPLICAS = 1;
export const DEFAULT_STREAM_PREFIX = "marmot-changes";
export const DEFAULT_SUBJECT_PREFIX = "marmot.changes";
/** 7 days */
export const DEFAULT_RETENTION_AGE_MS = 7 * 24 * 60 * 60 * 1000;
/** 1 day */
export const DEFAULT_VERIFY_EVERY_MS = 24 * 60 * 60 * 1000;
/** 4 GiB */
export const DEFAULT_RETENTION_BYTES = 4 * 2 ** 30;
/** Entries in the conflict log. */
export const DEFAULT_CONFLICT_LIMIT = 10_000;
/** Trimming a larger conflict log would hold the write lock for too long. */
export const MAX_CONFLICT_LIMIT = 100_000;
/** 64 MiB */
export const DEFAULT_CONFLICT_BYTES = 64 * 2 ** 20;
/** The maximum time that apply waits for the application's open transactions. */
export const DEFAULT_MAX_APPLY_DELAY_MS = 5_000;
export const MAX_ID_BLOCK = 65_536;

/** How long a stopping node waits for its backup. The stop timeouts in packaging/ allow for it. */
export const BACKUP_STOP_TIMEOUT_MS = 30_000;
/** How long a stopping node waits to publish. Requests and the backup can take the rest of the stop timeouts. */
export const PUBLISH_STOP_TIMEOUT_MS = 15_000;
/** How long an ephemeral node tries to leave its cluster. The stop timeouts allow for it in addition to the backup. */
export const DEPARTURE_TIMEOUT_MS = 41_000;

/** A load balancer that checks every second notices within this time that the health check fails. */
export const LEAVE_MS = 3_000;

/** A disk write that nobody awaits is postponed this long, so that several commits share it. Linux does the same. */
export const SLOW_WRITE_DELAY_MS = 30_000;
