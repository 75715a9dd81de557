/** Lists the copies that hold rows which Marmot has set aside, until the operator removes them. */
import { existsSync, readdirSync, statSync } from "node:fs";
import { join, relative } from "node:path";
import type { Problem } from "../core/problems.ts";
import { appendDurably } from "../runtime/atomic_file.ts";
import { readIfExists } from "../runtime/files.ts";

const LIST_FILE = "set-aside";
/** Matches the names under which rewinds, migrations, replaced files and a change of cluster keep rows or uploads. */
const COPY_NAME =
  /^(rewound\.jsonl|discarded-migration\.db|(own|local)-tables-\d+\.db|displaced-files|replaced-\w{6}|previous-cluster-\d+)$/;

/** Lists the files and folders in a data directory that may have rows which the database lacks. */
export function listCopies(folder: string): string[] {
  const names = existsSync(folder) ? readdirSync(folder) : [];
  return names.filter((name) => COPY_NAME.test(name)).sort().map((name) => join(folder, name));
}

export function recordSetAside(folder: string, copy: string): void {
  appendDurably(join(folder, LIST_FILE), `${relative(folder, copy)}\n`);
}

export function listSetAside(folder: string): Problem[] {
  return (readIfExists(join(folder, LIST_FILE))?.match(/.+/g) ?? []).flatMap((line) => {
    const copy = join(folder, line);
    const since = statSync(copy, { throwIfNoEntry: false })?.mtime.toISOString();
    const reason = `pending changes were set aside, so some writes may be only in ${copy}. ` +
      "Copy back what is missing (see docs/operate/recover.md), and then move or delete that file";
    return since
      ? { subject: "node", name: null, reason, code: "changes_set_aside", since, times: 1, stands: false }
      : [];
  });
}
