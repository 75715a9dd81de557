/** Breaks the rules of migration images. See docs/internals/migrations.md. */
import { type Mutant, mutant } from "./mutant.ts";

export const IMAGE: readonly Mutant[] = [
  mutant(
    "image lacks pending rows",
    "an image has the rows of every table with pending entries",
    "replication/migration/origin_jobs",
    "if (!logged.has(name) && suspects.length === 0) return [];",
    "if (suspects.length === 0) return [];",
  ),
  mutant(
    "image leaves its entries pending",
    "the origin deletes the entries that its committed image contains",
    "replication/migration/origin_jobs",
    "deleteEntriesThrough(db, present, end);",
    "deleteEntriesThrough(db, present, end - 1);",
  ),
  mutant(
    "image deletes no rows",
    "a patch has the keys of deleted rows",
    "sqlite/image/export_rows",
    '`(${keysWhere("e.is_whole")})`',
    '`(${keysWhere("0")})`',
  ),
  mutant(
    "image overwrites pending rows",
    "a receiver logs the pending rows again that a patch has changed",
    "replication/migration/merge_patch",
    "correctEntries(db, this.table, this.encoding, this.log.shape.merge, !hasUncapturedWrites);",
    "",
  ),
  mutant(
    "image rewind logs no rows",
    "a discarded migration's entries go to the conflict log",
    "replication/migration/late_writes",
    "[...misfits, ...this.losses]",
    "[...this.losses]",
  ),
];
