/** Saves a running node's files, as a snapshot of its disk does, and puts them back later. */
import { copyFileSync, cpSync, existsSync, renameSync, rmSync } from "node:fs";
import type { Sidecar } from "./node.ts";

const locateCopy = ({ path }: Sidecar) => `${path}.saved`;

export function hasSavedDisk(node: Sidecar): boolean {
  return existsSync(locateCopy(node));
}

export function saveDisk(node: Sidecar): void {
  const [{ path, world }, copy] = [node, locateCopy(node)];
  world.tell(node.name, "has its disk saved");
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
  node.isOutdated = true;
  node.open();
}
