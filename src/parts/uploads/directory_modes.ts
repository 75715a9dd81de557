/**
 * Keeps a new copy of a directory of `--files` as private as the other nodes' copies. The directory itself has no row,
 * and its mode is often all that protects the files in it.
 */
import { readdirSync, statSync } from "node:fs";
import { untilAborted } from "../../core/async.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { jsonKey } from "../../core/registry_client.ts";
import { HAS_MODES, PRIVATE_DIRECTORY_MODE } from "../../runtime/files.ts";
import { maySetAttributes } from "./attributes.ts";
import type { SyncContext } from "./context.ts";
import { DIRECTORY_MODE, limitMode } from "./directories.ts";
import { rootOf } from "./sqlite/file_tables.ts";

/** The permission bits of each directory by name, from the node that has last started or changed them. */
const MODES_KEY = jsonKey<Readonly<Record<string, number>>>("directory-modes", {});

export class DirectoryModes {
  /** The directories that await the cluster's mode, with the widest mode that each may get. */
  private readonly awaiting = new Map<string, number>();
  private readonly published = new Map<string, number>();

  constructor(private readonly context: SyncContext) {}

  /** Call it before any file is written. A directory that this start has created is private until `exchange`. */
  protectNew(): void {
    const { directories, tables, placed } = this.context;
    for (const [name, root] of directories.roots) {
      const stats = statSync(root);
      const isCreated = directories.created.has(name);
      const isNew = isCreated || (placed.isJoining && maySetAttributes(stats) && readdirSync(root).length === 0);
      if (!isNew) continue;
      this.awaiting.set(name, stats.mode);
      if (isCreated && tables.listVersions().keys().some((path) => rootOf(path) === name)) {
        limitMode(root, PRIVATE_DIRECTORY_MODE, stats.mode);
      }
    }
  }

  /** Gives the new directories the cluster's modes, and publishes the modes that have changed. */
  async exchange(broker: Broker): Promise<void> {
    if (!HAS_MODES) return;
    const { directories, signal } = this.context;
    const { registry } = broker.mainDatabase ?? broker;
    for (const [name, root] of directories.roots) {
      const widest = this.awaiting.get(name);
      const shared = widest === undefined ? undefined : (await untilAborted(MODES_KEY.get(registry), signal))[name];
      if (typeof shared === "number") limitMode(root, shared, widest);
      this.awaiting.delete(name);
      const mode = directories.readMode(name) & DIRECTORY_MODE;
      // This node's umask must not narrow the copies of later nodes.
      if (typeof shared !== "number" && mode !== this.published.get(name)) {
        const change = (modes: Readonly<Record<string, number>>) =>
          modes[name] === mode ? undefined : { ...modes, [name]: mode };
        await untilAborted(MODES_KEY.update(registry, change), signal);
      }
      this.published.set(name, mode);
    }
  }
}
