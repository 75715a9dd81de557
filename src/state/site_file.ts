/** Records in the data directories which databases one process replicates together, so that commands find them all. */
import { existsSync, realpathSync } from "node:fs";
import { dirname, join, relative, resolve } from "node:path";
import { errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { readIfExists } from "../runtime/files.ts";

/** The name of Marmot's database of uploads in the registry, backups and JSON. No other database can have it. */
export const FILES_DATABASE = "--files";

export type DatabaseKind = "application" | "files";

export interface SiteDatabase {
  readonly kind: DatabaseKind;
  /** Identifies the database on all nodes. */
  readonly name: string;
  readonly dbPath: string;
}

export interface SiteLayout {
  /** The path of the main database, whose data directory has the node's key, broker and socket. */
  readonly main: string;
  /** Their files may not exist yet. */
  readonly auxiliaries: readonly SiteDatabase[];
  /** The auxiliary that was named, unless the main database was. */
  readonly named?: SiteDatabase;
  /** For an ephemeral node, how long it may be offline before the others forget it. */
  readonly forgetAfterMs?: number | undefined;
}

/** Paths are relative to the database's directory, because a volume can be mounted at several places. */
interface SiteFile {
  readonly main?: string;
  readonly members?: readonly Omit<SiteDatabase, "kind">[];
}

const toRealPath = (path: string) => existsSync(path) ? realpathSync(path) : resolve(path);
export const siteFilePath = (dbPath: string): string => join(`${toRealPath(dbPath)}-marmot`, "site.json");

/** Returns the site of any of its databases. A database that is replicated alone is a site without auxiliaries. */
export function readSite(dbPath: string): SiteLayout {
  const { main, auxiliaries } = readSiteFile(dbPath);
  if (main === undefined) return { main: dbPath, auxiliaries };
  const site = viewFrom({ main, auxiliaries: readSiteFile(main).auxiliaries }, dbPath);
  return site.named === undefined ? { main: dbPath, auxiliaries: [] } : site;
}

/** Returns the same site as seen from one of its databases. */
export function viewFrom(site: SiteLayout, dbPath: string): SiteLayout {
  return { ...site, named: site.auxiliaries.find((auxiliary) => toRealPath(auxiliary.dbPath) === toRealPath(dbPath)) };
}

/** Returns the auxiliaries that have been replicated on this node. */
export function selectStarted({ auxiliaries }: SiteLayout): SiteDatabase[] {
  return auxiliaries.filter(({ dbPath }) => existsSync(siteFilePath(dbPath)));
}

/** Reads the current list, which the other process of a rolling deploy can change. */
export function listStartedAuxiliaries(main: string): SiteDatabase[] {
  return selectStarted(readSite(main));
}

/** Stored lists have only names, so their readers derive the kind. */
export function toKind(name: string): DatabaseKind {
  return name === FILES_DATABASE ? "files" : "application";
}

/** Returns the name by which an operator knows a part of the site. JSON keeps the stored name. */
export function toLabel(name: string): string {
  return toKind(name) === "files" ? "uploads" : name;
}

/** @param folder the main database's data directory */
export function filesDatabasePath(folder: string): string {
  return join(folder, "files.db");
}

export function blocksPath(filesPath: string): string {
  return join(dirname(filesPath), "blocks");
}

export function saveAuxiliaries(main: string, auxiliaries: readonly Omit<SiteDatabase, "kind">[]): void {
  if (auxiliaries.length === 0) return rmSync(siteFilePath(main), { force: true });
  save(main, { members: auxiliaries.map(({ name, dbPath }) => ({ name, dbPath: relative(dirname(main), dbPath) })) });
}

export function saveMain(auxiliary: string, main: string): void {
  save(auxiliary, { main: relative(dirname(auxiliary), main) });
}

/** Does not rewrite an unchanged file, so that a node can restart on a full disk. */
function save(dbPath: string, file: SiteFile): void {
  const [path, text] = [siteFilePath(dbPath), `${JSON.stringify(file)}\n`];
  if (readIfExists(path) !== text) writeFileAtomic(path, text);
}

function readSiteFile(dbPath: string): { readonly main?: string; readonly auxiliaries: readonly SiteDatabase[] } {
  const path = siteFilePath(dbPath);
  if (!existsSync(path)) return { auxiliaries: [] };
  const locate = (other: string) => resolve(dirname(dirname(path)), other);
  try {
    const { main, members = [] }: SiteFile = JSON.parse(readIfExists(path) ?? "{}");
    const auxiliaries = members.map(({ name, dbPath }) => ({ kind: toKind(name), name, dbPath: locate(dbPath) }));
    return { main: main && locate(main), auxiliaries };
  } catch (cause) {
    const remedy = "Delete the file and restart Marmot to recreate it.";
    throw new MarmotError(`Cannot read ${path}: ${errorMessage(cause)}. ${remedy}`, EXIT.failure, { cause });
  }
}
