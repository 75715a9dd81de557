/** Stores this node's copy of the rules of `--proxy-write auto`, which the proxy needs before the node has connected. */
import { join } from "node:path";
import { RULE_SYNTAX } from "../config/route_rules.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { readIfExists } from "../runtime/files.ts";

const FILE_NAME = "write-routes.txt";

export function readAutoRoutes(folder: string): string[] {
  return readIfExists(join(folder, FILE_NAME))?.split("\n").filter((line) => RULE_SYNTAX.test(line)) ?? [];
}

export function writeAutoRoutes(folder: string, rules: readonly string[]): void {
  const text = rules.join("\n");
  if (text !== readAutoRoutes(folder).join("\n")) writeFileAtomic(join(folder, FILE_NAME), text);
}
