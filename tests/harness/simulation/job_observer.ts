/** Tells the reference model what a migration's job has done with the pending entries. It never reads an image. */
import { logName } from "../../../src/sqlite/changelog/triggers.ts";
import { id } from "../../../src/sqlite/driver/quote.ts";
import { checkNoEcho } from "./checks.ts";
import type { SimulatedNode } from "./node.ts";

export class JobObserver {
  private hasImage = false;
  private isStartingSnapshot = false;

  constructor(
    private readonly node: SimulatedNode,
    private readonly job: { readonly name: string; readonly input: unknown },
  ) {}

  beforeStatement(sql: string): void {
    if (this.isStartingSnapshot && this.job.name === "exportMigration") this.recordExport();
    if (this.hasImage && /DELETE FROM \S+_change_log";/.test(sql)) this.recordReplacedEntries(sql);
    if (this.hasImage && sql.startsWith("SELECT seq FROM main.")) this.recordPatchedEntries(sql);
    this.hasImage ||= sql.startsWith("ATTACH");
    this.isStartingSnapshot = this.hasImage && sql === "BEGIN DEFERRED";
  }

  /** A receiver deletes the entries of a copied table, and then writes them again or logs them as conflicts. */
  private recordReplacedEntries(deleteSql: string): void {
    const { file, discardableStamps } = this.node;
    for (const { table, stamp } of file.pending()) if (deleteSql.includes(logName(table))) discardableStamps.add(stamp);
    // A resync copies a rebuilt table with local schemas too. Its entries carry the name of their log.
    for (const { table, stamp } of file.migratingPending()) {
      if (deleteSql.includes(id(table))) discardableStamps.add(stamp);
    }
  }

  /** It does the same with the entries that overlap a patch. The sidecar's histories check the values that result. */
  private recordPatchedEntries(querySql: string): void {
    if (/image\."__marmot__(updates|deletes)_/.test(querySql)) this.recordReplacedEntries(querySql);
  }

  /** An image must have the same effect as the entries that were pending in its snapshot. */
  private recordExport(): void {
    const { world, file } = this.node;
    world.counters.add("images exported");
    world.model.images.set(Number(this.job.input), checkNoEcho(world, this.node, file.readSummary()));
  }
}
