/** Lists the copies that hold changes which a resync has set aside, until the operator removes them. */
import { statSync } from "node:fs";
import { join, relative } from "node:path";
import type { Problem } from "../core/problems.ts";
import { appendDurably } from "../runtime/atomic_file.ts";
import { readIfExists } from "../runtime/files.ts";

const LIST_FILE = "set-aside";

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
