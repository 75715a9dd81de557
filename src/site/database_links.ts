/** Watches the configured paths that lead to their databases through symbolic links. The application opens those paths. */
import { existsSync, lstatSync, readlinkSync, realpathSync } from "node:fs";
import { dirname, resolve } from "node:path";
import { writeSymbolicLink } from "../runtime/atomic_file.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";

export class DatabaseLinks {
  private readonly links: readonly { readonly path: string; readonly dbPath: string }[];

  constructor(paths: readonly string[]) {
    this.links = paths.filter((path) => existsSync(dirname(path))).map((path) => ({
      path: resolve(path),
      dbPath: resolveDatabasePaths(path).dbPath,
    }))
      .filter(({ path, dbPath }) => path !== dbPath);
  }

  /** A path that has vanished, as with an old release's directory, takes no writes and is no problem. */
  findProblem(): string | undefined {
    const link = this.links.find(({ path, dbPath }) => existsSync(path) && realpathSync(path) !== dbPath);
    return link && `${link.path} no longer leads to the replicated file ${link.dbPath}`;
  }

  /** Returns a function that puts back the links that have since been removed, or replaced by something else. */
  save(): () => void {
    const saved = this.links.filter(({ path }) => lstatSync(path, { throwIfNoEntry: false })?.isSymbolicLink())
      .map((link) => ({ ...link, target: readlinkSync(link.path) }));
    return () => {
      for (const { path, dbPath, target } of saved) {
        if (!existsSync(dirname(path)) || resolveDatabasePaths(path).dbPath === dbPath) continue;
        writeSymbolicLink(path, target);
      }
    };
  }
}
