/** Mutants of the invariants in docs/internals/backup.md, which the backup's own histories detect. */
import { type Mutant, mutant } from "./mutant.ts";

export const BACKUP: readonly Mutant[] = [
  mutant(
    "backup: failing archiver keeps its lease",
    "backup invariant 1",
    "parts/backup/archive/archiver",
    "await this.release();\n        throw error;",
    "throw error;",
  ),
  mutant(
    "backup: failing snapshot keeps its lease",
    "backup invariant 1",
    "snapshot/scheduler",
    "this.lease.release(status().id)",
    "Promise.resolve()",
  ),
  mutant(
    "backup: brief stop",
    "backup invariant 2",
    "core/defaults",
    "BACKUP_STOP_TIMEOUT_MS = 30_000",
    "BACKUP_STOP_TIMEOUT_MS = 600",
  ),
  mutant(
    "backup: base of the window expires",
    "backup invariant 3",
    "snapshot/retention",
    "one.id >= start",
    "Date.parse(one.time) >= now - maxAgeMs",
  ),
  mutant(
    "backup: manual snapshots count",
    "backup invariant 3",
    "snapshot/retention",
    "...unscheduled ? [] : [id]",
    "id",
  ),
  mutant(
    "backup: full store is not pruned",
    "backup invariant 3",
    "snapshot/scheduler",
    "this.prune()",
    "Promise.resolve()",
  ),
  mutant(
    "backup: damaged snapshot ends the restore",
    "backup invariant 4",
    "parts/backup/restore/intact_snapshot",
    "target.id !== undefined",
    "true",
  ),
  mutant(
    "backup: name of the old directory is reused",
    "backup invariant 4",
    "parts/backup/restore/restore",
    "existsSync(renamed)",
    "false",
  ),
  mutant(
    "backup: replaced state is not saved",
    "backup invariant 5",
    "parts/backup/restore/cluster_restore",
    "await beforeWrite?.();",
    "",
  ),
].map((one) => ({ ...one, test: "property/backup_histories" }));
