/**
 * Holds back the new files that unconfirmed work may have left. They are set aside if another node has taken the lease
 * since, because its work did not see them, and may have given their names to other records.
 */
import { statSync } from "node:fs";
import { join } from "node:path";
import { pollUntil } from "../../core/retry.ts";
import { writeFileAtomicAsync } from "../../runtime/atomic_file.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { readReportFile } from "../../runtime/files.ts";
import { yieldToCluster } from "./apply.ts";
import type { SyncContext } from "./context.ts";
import { isDatabase } from "./database_files.ts";
import type { LocalChanges } from "./local_changes.ts";
import { setFilesAside } from "./set_aside.ts";
import { rootOf } from "./sqlite/file_tables.ts";

const RETRY_MS = 250;
/** Deno rounds a ctime down to a second, and work can begin while the checkpoint is being written. */
const TIME_MARGIN_MS = 2_000;
export const LEFTOVER_REASON = "another node took the write lease before they were confirmed";

export class Leftovers {
  private readonly file: string;
  /** Work up to this ticket has left nothing in these directories. */
  private checkpoint: { readonly ticket: number; readonly directories: readonly string[] } | undefined;
  /** True if the work lost the site's main lease to a node that may have yet to request that of the files. */
  private isRevoked = false;
  private settling: Promise<void> | undefined;

  constructor(
    private readonly context: SyncContext,
    private readonly nodeId: string,
    private readonly changes: LocalChanges,
    folder: string,
  ) {
    this.file = join(folder, "files-checkpoint.json");
    this.checkpoint = context.placed.isJoining ? undefined : readReportFile(this.file);
  }

  /** Selects the new files since the checkpoint. Those of an import never count, whatever their times are. */
  select(paths: readonly string[]): string[] {
    const { changes, checkpoint, context: { directories, tables, placed, isReadOnly } } = this;
    if (checkpoint === undefined || isReadOnly) return [];
    const since = (statSync(this.file, { throwIfNoEntry: false })?.mtimeMs ?? Infinity) - TIME_MARGIN_MS;
    const imports = tables.listImports().filter(({ node, hasEnded }) => node === this.nodeId && !hasEnded);
    const roots = checkpoint.directories.filter((name) => !imports.some(({ directory }) => directory === name));
    return paths.filter((path) => {
      const stats = roots.includes(rootOf(path)) && placed.find(path) === undefined ? changes.stat(path) : undefined;
      if (!stats?.isFile() || stats.ctimeMs < since) return false;
      // A database changes in place, so one that has never been stored can have older, confirmed commits.
      return stats.birthtimeMs >= since || !isDatabase(directories.toAbsolute(path), stats.size);
    });
  }

  hold(paths: readonly string[], isRevoked = false): void {
    const { held } = this.context;
    if (held.size === 0 || isRevoked) this.isRevoked = isRevoked;
    for (const path of this.select(paths)) held.add(path);
  }

  /** Resolves once the held files are set aside or free to be published. That takes a broker. */
  async settle(): Promise<void> {
    while (this.context.held.size > 0) await (this.settling ??= this.decide().finally(() => this.settling = undefined));
  }

  /** Lets the cluster's rows replace those of the files that are held, if leased work may have written them. */
  yieldToRows(paths: readonly string[]): void {
    const { held, lease } = this.context;
    const leftovers = paths.filter((path) => held.has(path));
    if (leftovers.length === 0) return;
    if (this.isRevoked || lease.session.tickets.own > this.checkpoint!.ticket) yieldToCluster(this.context, leftovers);
  }

  private async decide(): Promise<void> {
    const { held, lease, locks, tables, clock, signal } = this.context;
    const paths = [...held];
    // A capture that is under way must fail while its file is still held.
    await Promise.allSettled(paths.map((path) => locks.operations.get(path)));
    await pollUntil(() => lease.catchUp({ isFresh: true, signal }), RETRY_MS, clock, signal);
    const { own, last } = lease.session.tickets;
    if (this.isRevoked || (own > this.checkpoint!.ticket && last > own)) {
      await setFilesAside(this.context, paths.filter((path) => tables.find(path) === undefined), LEFTOVER_REASON);
    }
    this.yieldToRows(paths);
    for (const path of paths) held.delete(path);
    lease.site.wakeMain();
  }

  private get isIdle(): boolean {
    return this.context.held.size === 0 && !this.context.lease.mayHaveUnconfirmed;
  }

  /** @param isApplied false if the files may have yet to follow a rewind */
  async saveCheckpoint(isApplied: boolean): Promise<void> {
    const { lease, directories } = this.context;
    if (this.checkpoint !== undefined && !(this.isIdle && isApplied)) return;
    const checkpoint = { ticket: lease.session.tickets.ended, directories: [...directories.roots.keys()] };
    if (JSON.stringify(checkpoint) === JSON.stringify(this.checkpoint)) return;
    await writeFileAtomicAsync(this.file, new TextEncoder().encode(JSON.stringify(checkpoint)), `${this.file}.new`);
    this.checkpoint = checkpoint;
  }

  /** Without a checkpoint, the next start publishes all new files. */
  recordCleanStop(): void {
    if (this.isIdle) rmSync(this.file, { force: true });
  }
}
