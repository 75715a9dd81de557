/**
 * Reports the files that a start undoes although it publishes the previous process's unsent rows. Without a request
 * record, the files may be partly written, and the rows cannot be told from those that a job has written since.
 */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { errorMessage } from "../../core/errors.ts";
import { escapeLine } from "../../core/format.ts";
import { retry } from "../../core/retry.ts";
import { OutcomeUnknownError } from "../../core/write_lease_interface.ts";
import { appendDurably } from "../../runtime/atomic_file.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import type { SyncContext } from "./context.ts";
import { isFileError } from "./directories.ts";

const RETRY_MS = 50;

export class InheritedRows {
  /** Has one path per line, since version 0.14. It exists until the operator deletes it. */
  private readonly list: string;
  /** The site's number of rewinds when this process created the list. */
  private rewindsAtCreation: number | undefined;

  constructor(private readonly context: SyncContext, folder: string) {
    this.list = join(folder, "undone-files");
  }

  /** True if the previous process has left rows that it never sent. */
  get exist(): boolean {
    return this.context.lease.site.listOtherBatches().some((batches) => batches.hasInheritedRows());
  }

  /** Call it before the replacements and deletions are undone, so that another crash cannot hide them. */
  recordUndone(paths: readonly string[]): void {
    const { list, context: { tables, lease: { site }, log } } = this;
    // A record has the contents of the files, so its request is completed instead.
    if (paths.length === 0 || !this.exist || tables.listRequests().length > 0) return;
    if (!existsSync(list)) this.rewindsAtCreation = site.rewinds;
    try {
      appendDurably(list, paths.map((path) => `${escapeLine(path)}\n`).join(""));
    } catch (error) {
      // A node must start on a full disk.
      if (!isFileError(error)) throw error;
      log.warn("cannot list the files that are undone without their rows", { reason: errorMessage(error) });
    }
  }

  /** Deletes this process's list if another node has taken over, because the rows are then undone too. */
  async followTakeover(): Promise<void> {
    const { list, rewindsAtCreation, context: { lease: { site }, clock, signal } } = this;
    if (rewindsAtCreation === undefined) return;
    const policy = (error: unknown) => error instanceof OutcomeUnknownError ? RETRY_MS : undefined;
    await retry(() => site.confirmOthers(signal), policy, clock, signal);
    if (site.rewinds > rewindsAtCreation) rmSync(list, { force: true });
    this.rewindsAtCreation = undefined;
  }

  findProblem(): string | undefined {
    if (!existsSync(this.list)) return undefined;
    return `a restart kept the rows of interrupted work, but restored the confirmed version of the files in the list ` +
      `${this.list}. Their changed versions are in ${this.context.displacedFolder}. Copy back those that are complete ` +
      "and that the rows need, and then delete the list";
  }
}
