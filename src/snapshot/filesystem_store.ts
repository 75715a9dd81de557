/** Implements a store in a directory, typically on another disk or a network file system. */
import { constants } from "node:fs";
import { access, readdir, readFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { errorCode, errorMessage, EXIT, MarmotError, unlessMissing } from "../core/errors.ts";
import type { Store } from "../core/store_interface.ts";
import { chooseTempName, DirectoryTracker, isTempFile, TEMP_SUFFIX } from "./directory_tracking.ts";
import { createSubdirectoryDurably, writeFileAtomicAsync } from "../runtime/atomic_file.ts";
import { rm, rmdir } from "../runtime/file_entries.ts";

/** Its message gives the cause and the remedy. */
export class UnmountedError extends Error {}

export class FilesystemStore implements Store {
  readonly description: string;
  private readonly directories = new DirectoryTracker();

  constructor(private readonly folder: string, private readonly disk?: { requireMounted(): Promise<void> }) {
    this.description = folder;
  }

  async put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void> {
    const path = this.locate(name);
    await this.attempt("write to", signal, async () => {
      await this.requireRoot();
      if (!await this.has(dirname(name), signal)) createSubdirectoryDurably(this.folder, dirname(path));
      const temporary = chooseTempName(path);
      await writeFileAtomicAsync(path, data, temporary).catch(async (error) => {
        await rm(temporary, { force: true });
        throw error;
      });
      this.directories.recordAddition(name);
    });
  }

  get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    return this.attempt("read", signal, () => readFile(this.locate(name)).catch(unlessMissing));
  }

  has(name: string, signal: AbortSignal): Promise<boolean> {
    const exists = async () => await access(this.locate(name)).then(() => true, unlessMissing) ?? false;
    return this.attempt("read", signal, exists);
  }

  list(folder: string, signal: AbortSignal): Promise<string[]> {
    return this.attempt("read", signal, async () => {
      await this.requireRoot();
      const names = await readdir(this.locate(folder)).catch(unlessMissing) ?? [];
      const complete = names.filter((name) => !isTempFile(name)).sort();
      this.directories.recordListing(folder, complete);
      return complete;
    });
  }

  remove(name: string, signal: AbortSignal): Promise<void> {
    return this.attempt("remove from", signal, async () => {
      const path = this.locate(name);
      await rm(path, { force: true });
      await rm(path + TEMP_SUFFIX, { force: true });
      const folder = dirname(path);
      // After the last file, delete temporary files left by a killed process so that the directory can be removed.
      if (this.directories.recordRemoval(name)) {
        const remaining = await readdir(folder).catch(unlessMissing) ?? [];
        if (!remaining.every(isTempFile)) return;
        for (const tempFile of remaining) await rm(join(folder, tempFile), { force: true });
      }
      await rmdir(folder).catch(() => {/* the directory is not empty */});
    });
  }

  /** Parts of a name, such as the ID of a snapshot, can come from another node. */
  private locate(name: string): string {
    if (!name.split(/[/\\]/).includes("..")) return join(this.folder, name);
    throw new MarmotError(`Cannot use ${JSON.stringify(name)}: the name leads out of ${this.folder}.`, EXIT.refused);
  }

  /** Checks that the root exists. Creating it would make an unmounted disk look like an empty store. */
  private async requireRoot(): Promise<void> {
    await access(this.folder, constants.R_OK);
    await this.disk?.requireMounted();
  }

  private async attempt<T>(verb: string, signal: AbortSignal, action: () => Promise<T>): Promise<T> {
    signal.throwIfAborted();
    try {
      return await action();
    } catch (cause) {
      if (cause instanceof MarmotError && cause.exitCode === EXIT.refused) throw cause;
      const advice = errorCode(cause) === "ENOENT"
        ? "Create the directory or mount its disk."
        : "Check its owner, permissions and free disk space.";
      const reason = cause instanceof UnmountedError ? cause.message : `${errorMessage(cause)}. ${advice}`;
      throw new MarmotError(`Cannot ${verb} the store ${this.folder}: ${reason}`, EXIT.failure, { cause });
    }
  }
}
