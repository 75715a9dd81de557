/** Counts the write requests that an application completes without opening any of the site's databases. */
import { existsSync } from "node:fs";
import type { FileOpenWatcher, Runtime } from "../../core/runtime_interface.ts";

export class UnusedDatabases {
  private readonly watchers = new Map<string, FileOpenWatcher | undefined>();
  /** The number of write requests when the databases were last known to be in use. */
  private explainedWrites = 0;
  private wasUsed = true;

  constructor(
    private readonly paths: readonly string[],
    private readonly runtime: Pick<Runtime, "openings" | "openTransactions">,
  ) {}

  /**
   * Call it at intervals, of which the first starts the watch.
   * @param writes the proxy's total, which can include requests from the end of the previous interval
   */
  countUnexplained(writes: number): number {
    const isUsed = this.paths.filter((path) => existsSync(path) && this.isUsed(path)).length > 0;
    if (isUsed || this.wasUsed) this.explainedWrites = writes;
    this.wasUsed = isUsed;
    return writes - this.explainedWrites;
  }

  close(): void {
    for (const watcher of this.watchers.values()) watcher?.close();
    this.watchers.clear();
  }

  private isUsed(path: string): boolean {
    if (!this.watchers.has(path)) {
      this.watchers.set(path, this.runtime.openings?.(path));
      return true;
    }
    // Without a watcher, as outside Linux, a short connection would go unnoticed.
    return (this.watchers.get(path)?.any() ?? true) ||
      this.runtime.openTransactions?.(path)?.hasConnections?.() === true;
  }
}
