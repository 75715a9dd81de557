/** Lists all mutants. Each one breaks a single rule of the implementation. */
import type { Focus } from "./focus.ts";
import { type Mutant, mutant } from "./mutant.ts";
import { APPLY } from "./mutants_apply.ts";
import { LEASE } from "./mutants_lease.ts";
import { MIGRATIONS } from "./mutants_migrations.ts";
import { PUBLISH } from "./mutants_publish.ts";
import { SCHEMA } from "./mutants_schema.ts";
import { SITE } from "./mutants_site.ts";
import { MERGE, MERGE_MIGRATIONS } from "./mutants_merge.ts";

/** Reintroduces bugs that were found while writing or running the simulation. */
const REGRESSIONS: readonly Mutant[] = [
  mutant(
    "incomplete guard treated as complete",
    "a table counts as guarded only after both guard triggers exist",
    "sqlite/writer/trigger_policy",
    '    for (const event of ["UPDATE", "DELETE"]) {\n      const name',
    '    this.guarded.add(folded);\n    for (const event of ["UPDATE", "DELETE"]) {\n      const name',
  ),
  mutant(
    "message time not compared",
    "the message at the cursor must also have the recorded time",
    "replication/stream/subscriber",
    " || identity.time !== cursor.time",
    "",
  ),
  mutant(
    "startup does not wait for a lock",
    "startup retries every read that fails on a lock",
    "node/database_session",
    "await this.retry(() => requireShards(db, shards));",
    "requireShards(db, shards);",
  ),
];

const RESTORES: readonly Mutant[] = [
  mutant(
    "late changes overwrite a restore",
    "the node that started a restore keeps the restored rows",
    "replication/repair/restore_barrier",
    "return base < (places[shard] ?? Infinity);",
    "return base < 0 && places[shard] === null;",
  ),
  mutant(
    "changes from before a restore published as new",
    "a node that reaches a restore barrier records which of its entries predate it",
    "sqlite/metadata/restore_barriers",
    "if (ends.length === 0) return;",
    "if (ends.length >= 0) return;",
  ),
];

/** The mutants of the mixed groups that only one class of histories can detect. */
const FOCUS_BY_NAME: Readonly<Record<string, Focus>> = {
  "cursor not verified": "truncation",
  "replaced file not detected": "rollback",
  "only one conflicting row displaced": "two UNIQUE columns",
};

/** The mutants that need conditions which random histories rarely produce. */
const TEST_BY_NAME: Readonly<Record<string, string>> = {
  "published before leased changes are applied": "unit/lease_priority",
  "failed publish treated as sent": "unit/publish",
  "acknowledgement ignores the stamp": "unit/rollback_conflicts",
  "pending index out of date": "unit/pending_race",
  "lost message ignored": "unit/publish",
  "leased read confirmed without a message": "unit/lease_confirmation",
  "lease used after its release": "unit/lease_confirmation",
  "locked holder sends heartbeats": "unit/lease_handover",
  "overdue holder sends heartbeats": "unit/lease_handover",
  "leased migration not announced": "unit/lease_handover",
  "leased migration not read": "unit/lease_handover",
  "lease undo uses the newest version": "unit/local_undo",
  "lease undo loses a remote change": "unit/local_undo",
  "lease undo revives a displaced row": "unit/local_undo",
  "lease undo misses a displaced row": "unit/local_undo",
  "lease undo spans a migration": "unit/local_undo",
  "file rollback not detected": "unit/file_replaced",
  "commit lost on a lock error": "unit/capture_locked",
  "displaced parent not logged": "unit/displaced_parent",
  "stale row image after a cascade": "unit/application_triggers",
  "stale row images not recaptured": "unit/application_triggers",
  "validation triggers repeated": "unit/application_triggers",
  "clone skips the read-back": "unit/clone",
  "transient error parks a table": "unit/transient_errors",
  "incomplete guard treated as complete": "unit/transient_errors",
  "startup does not wait for a lock": "unit/transient_errors",
  "message time not compared": "unit/subscribe",
  "earlier fingerprints ignored": "unit/late_constraints",
  "column types not compared": "unit/types",
  "rename moves rows between shards": "unit/migrations",
  "backfilled value supersedes remote changes": "unit/migrations",
  "backfilled entries not reapplied": "unit/migrations",
  "initial values published at once": "unit/initial_values",
  "scan uses an outdated schema": "unit/log_heads",
  "changes overtake parked changes": "unit/parked",
  "local changes bypass parked changes": "unit/parked",
  "late withdrawal not corrected": "unit/column_merge",
  "replayed change never conflicts": "unit/rollback_conflicts",
  "patch supersedes a repair range": "unit/column_merge",
  "repair range overwrites a patch": "unit/column_merge",
  "new column missing from a patch": "unit/column_merge",
  "capture triggers not reordered": "unit/application_triggers",
  "smaller value wins": "unit/column_merge",
  "pending maximum hides a larger value": "unit/column_merge",
  "rows of a new table not published": "unit/parked",
  "entries of a dropped table discarded": "unit/drop_column",
  "column rename not followed": "unit/migrations",
  "table rename not followed": "unit/migrations",
  "earlier column types not recorded": "unit/types",
  "new column not backfilled": "unit/migrations",
  "unknown column ignored": "unit/parked",
  "unknown table skipped": "unit/parked",
  "trigger inserts repeated": "unit/trigger_policy",
  "update not withdrawn": "unit/column_merge",
  "withdrawn update writes its row": "unit/column_merge",
  "lease undo spans a resync": "e2e/write_lease",
  "lease without a fence": "unit/lease_records",
  "uncaptured column kept locally": "unit/capture_gaps_three_nodes",
};

export const MUTANTS: readonly Mutant[] = [
  ...[...PUBLISH, ...APPLY, ...SCHEMA, ...MERGE, ...REGRESSIONS].map((one) => ({
    ...one,
    focus: FOCUS_BY_NAME[one.name],
  })),
  ...[...MIGRATIONS, ...MERGE_MIGRATIONS].map((one): Mutant => ({ ...one, focus: "schema" })),
  ...LEASE.map((one): Mutant => ({ ...one, mode: "--lease" })),
  ...SITE.map((one): Mutant => ({ ...one, mode: "--site" })),
  ...RESTORES.map((one): Mutant => ({ ...one, focus: "restore" })),
].map((one) => ({ ...one, test: TEST_BY_NAME[one.name] }));
