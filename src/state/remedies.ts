/** Fills in the commands of a remedy, for a node that can run them. */
import { existsSync } from "node:fs";
import type { Advice } from "../core/fault_codes.ts";
import { formatCommand } from "../core/format.ts";
import { UNKNOWN_DATABASE } from "../core/suggested_commands.ts";
import { resolveDatabasePaths } from "./database_paths.ts";
import { readRestriction } from "./membership_file.ts";
import { readSite } from "./site_file.ts";

/** A reader or a device refuses these commands, in the forms that remedies suggest. */
const MEMBER_COMMANDS = ["cluster shrink", "lock", "merge", "schema", "verify"];

export function writeRemedy(write: Advice["remedy"], dbPath: string): string {
  let needsMember = false;
  const text = write((name) => {
    if (!MEMBER_COMMANDS.includes(name) || !hasRole(dbPath)) return formatCommand(name, dbPath);
    needsMember = true;
    return `marmot ${name} ${UNKNOWN_DATABASE}`;
  });
  return needsMember ? `Use a full member for the command in this remedy. ${text}` : text;
}

function hasRole(dbPath: string): boolean {
  return existsSync(dbPath) && readRestriction(resolveDatabasePaths(readSite(dbPath).main).folder) !== undefined;
}
