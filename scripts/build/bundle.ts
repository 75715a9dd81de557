/** Bundles the command line into chunks that are loaded on demand. */
import { execFile } from "node:child_process";
import { readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { execPath } from "node:process";
import { promisify } from "node:util";

const COMMONJS_CHUNK = /^export default (require_\w+\(\));$/m;
/**
 * The chunk of a dynamically imported CommonJS module has only a default export, but the AWS SDK expects named ones.
 * If a module exports `then`, `import()` returns the value that this function supplies.
 */
const WITH_NAMED_EXPORTS = "export const then = (resolve) => resolve({ default: $1, ...$1 });";

/** Writes cli.js and its chunks to `folder`. */
export async function bundleInChunks(folder: string): Promise<void> {
  const options = ["--quiet", "--platform=deno", "--code-splitting", `--outdir=${folder}`];
  await promisify(execFile)(execPath, ["bundle", ...options, "cli.ts"]);
  for (const name of await readdir(folder)) {
    const path = join(folder, name);
    const code = await readFile(path, "utf8");
    await writeFile(path, toAscii(code.replace(COMMONJS_CHUNK, WITH_NAMED_EXPORTS)));
  }
}

/** The bundler leaves other characters in comments and patterns. A single one doubles the size of V8's copy of a chunk. */
function toAscii(code: string): string {
  return code.replace(/[\u0080-\uffff]/g, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);
}
