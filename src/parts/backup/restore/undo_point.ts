/**
 * Keeps the exact state that a rollback replaces. Applications write until the rollback has SQLite's write lock, so the
 * snapshot that precedes it can lack confirmed writes.
 */
import { writeFileSync } from "node:fs";
import type { Database, Statement } from "../../../core/database_interface.ts";
import { PRIVATE_FILE_MODE } from "../../../runtime/files.ts";
import { schemaVersion } from "../../../sqlite/catalog/introspect.ts";
import { HeldState } from "../../../sqlite/copy/held_state.ts";
import { journalMode, prepareDataVersion } from "../../../sqlite/driver/pragmas.ts";
import { removeDatabase } from "../../../state/data_directory.ts";
import { convertToClone } from "../../../snapshot/clone.ts";
import type { TimedClone } from "../../../snapshot/create.ts";

export class UndoPoint implements Disposable {
  /** True if something was committed between the construction and `capture`. */
  hasNewCommits = false;
  private readonly dataVersion: Statement;
  private readonly initialVersion: string;
  private held: HeldState | undefined;
  private moment: { readonly timeMs: number; readonly schemaVersion: number } | undefined;

  /** @param path where to put the copy */
  constructor(private readonly db: Database, private readonly path: string) {
    this.dataVersion = prepareDataVersion(db);
    this.initialVersion = String(this.dataVersion.get());
  }

  /** Call it while another connection has the write lock, before that connection writes. */
  async capture(): Promise<void> {
    this.hasNewCommits = String(this.dataVersion.get()) !== this.initialVersion;
    this.moment = { timeMs: Date.now(), schemaVersion: schemaVersion(this.db) };
    this.held = new HeldState(this.db.path);
    if (journalMode(this.db) !== "wal") await this.copy();
  }

  private async copy(): Promise<void> {
    using held = this.held;
    this.held = undefined;
    if (held === undefined) return;
    removeDatabase(this.path);
    writeFileSync(this.path, "", { mode: PRIVATE_FILE_MODE });
    await held.copyTo(this.path);
  }

  /** Call it once the rollback has been read back from the stream. Returns undefined if nothing was captured. */
  async toClone(): Promise<TimedClone | undefined> {
    if (this.moment === undefined) return undefined;
    await this.copy();
    const { path, moment: { timeMs, schemaVersion } } = this;
    convertToClone(path, this.db, schemaVersion);
    return { path, startedMs: timeMs, timeMs };
  }

  [Symbol.dispose](): void {
    this.held?.[Symbol.dispose]();
  }
}
