/** Saves a running node's files, as a snapshot of its disk does, and puts them back later. */
import { copyFileSync, cpSync, existsSync, renameSync, rmSync } from "node:fs";
import type { Contents, ExpectedRow } from "./expected.ts";
import type { Sidecar } from "./node.ts";
import { PARENT } from "./schema.ts";

const locateCopy = ({ path }: Sidecar) => `${path}.saved`;

/** The tokens of the rows whose inserts may be pending in a node's saved file. */
const savedInserts = new WeakMap<Sidecar, readonly string[]>();
/** The nodes whose saved file may have a contradicting change, which an operator's decision discards again. */
const savedContradictions = new WeakSet<Sidecar>();

/**
 * Tracks the writes that a restored node may leave in a kept copy: edits of the old file's pending inserts, whose IDs may
 * have changed since, and writes from before a start that the node cannot tell from another restore.
 */
export class RestoredFile {
  private readonly doubtful: Set<string>;
  private readonly copies = new Map<string, Contents>();
  /** The end of the stream when the node last asked for a snapshot. */
  private resyncedAt = -Infinity;

  constructor(private readonly node: Sidecar, readonly inserts: readonly string[]) {
    this.doubtful = new Set(inserts);
  }

  noteResync(): void {
    this.resyncedAt = this.node.world.stream.end;
  }

  noteStart(): void {
    const { name, world: { stream, expected } } = this.node;
    if (stream.state().firstSequence <= this.resyncedAt + 1) return;
    for (const { token, inserter, deletion, cells } of expected.rows.values()) {
      const writers = [inserter, deletion?.writer, ...cells.values().map(({ writer }) => writer)];
      if (writers.includes(name)) this.doubtful.add(token);
    }
  }

  recordCopy(path: string): void {
    if (this.doubtful.size > 0) this.copies.set(path, this.node.readContents());
  }

  /** Returns the copies that the node's status reports, if the row or its new reference is in doubt. */
  listCopies({ token, cells, inserter }: ExpectedRow, column?: string): Contents[] {
    const { writer = inserter, allowed = [] } = cells.get(PARENT) ?? {};
    const isNewReference = column === PARENT && writer === this.node.name &&
      allowed.some((parent) => this.inserts.includes(String(parent)));
    if (!this.doubtful.has(token) && !isNewReference) return [];
    return [...this.copies].flatMap(([path, copy]) => this.node.namesCopy(path) ? copy : []);
  }
}

export function hasSavedDisk(node: Sidecar): boolean {
  return existsSync(locateCopy(node));
}

export function saveDisk(node: Sidecar): void {
  const [{ path, world }, copy] = [node, locateCopy(node)];
  world.tell(node.name, "has its disk saved");
  const inserts = world.expected.rows.values().filter(({ inserter }) => inserter === node.name);
  if (world.hasManualDdl || world.expected.discarded.has(node.name)) savedContradictions.add(node);
  savedInserts.set(node, [...inserts.map(({ token }) => token), ...node.restored?.inserts ?? []]);
  for (const suffix of world.scenario.wal ? ["", "-wal"] : [""]) copyFileSync(path + suffix, copy + suffix);
  cpSync(`${path}-marmot`, `${copy}-marmot`, { recursive: true });
}

export function restoreDisk(node: Sidecar, directory: "old" | "current" | "no"): void {
  const [{ path, world }, copy] = [node, locateCopy(node)];
  world.tell(node.name, `gets back its saved file, with ${directory} data directory`);
  world.counters.add("files restored");
  node.close();
  for (const suffix of world.scenario.wal ? ["", "-wal"] : [""]) renameSync(copy + suffix, path + suffix);
  rmSync(`${path}-shm`, { force: true });
  if (directory !== "current") rmSync(`${path}-marmot`, { recursive: true });
  if (directory === "old") renameSync(`${copy}-marmot`, `${path}-marmot`);
  else rmSync(`${copy}-marmot`, { recursive: true });
  // The killed process's lease has expired.
  world.broker.leases.clear();
  if (savedContradictions.delete(node)) world.expected.discarded.add(node.name);
  node.restored = new RestoredFile(node, savedInserts.get(node)!);
  node.open();
}
