/** Defines what the parts of the file mirror share. See docs/internals/files.md. */
import type { Clock, Log } from "../core/runtime_interface.ts";
import type { FileTables } from "../sqlite/files/file_tables.ts";
import type { PlacedFiles } from "../sqlite/files/placed_files.ts";
import type { Directories } from "./directories.ts";

export interface MirrorContext {
  readonly directories: Directories;
  readonly tables: FileTables;
  readonly placed: PlacedFiles;
  /** Receives the local files that lose to another node's version. */
  readonly displacedFolder: string;
  /** True from a rewind until its rows have been applied to the disk. */
  hasRewound(): boolean;
  readonly clock: Clock;
  readonly log: Log;
  /** Aborted when the mirror closes. */
  readonly signal: AbortSignal;
}
