/** Lists the files that a release archive has besides the executable and its notices. */
import { readdirSync } from "node:fs";
import { join, relative, sep } from "node:path";
import { fileURLToPath } from "node:url";

const PROJECT = fileURLToPath(new URL("../..", import.meta.url));
const DOCUMENTS = ["README.md", "LICENSE", "CHANGELOG.md", "SECURITY.md", "CONTRIBUTING.md"];
/** These keep their paths, because messages name the manual's pages, and its procedures use the other two folders. */
const FOLDERS = ["docs", "examples", "packaging"];
const UNITS = ["marmot", "marmot-site", "marmot-worker", "marmot-cron"].map((name) => `${name}@.service`);

/** Maps each name in the archive to the path of its source. */
export function listArchiveContents(platform: string): Map<string, string> {
  const contents = new Map([...DOCUMENTS, ...FOLDERS.flatMap(listFiles)].map((name) => [name, join(PROJECT, name)]));
  contents.set("config.toml", join(PROJECT, "docs", "config.toml"));
  if (platform === "linux") {
    for (const unit of UNITS) contents.set(unit, join(PROJECT, "packaging", unit));
  }
  return contents;
}

/** Running the tutorial leaves databases and keys in examples/, so only its programs are listed. */
function listFiles(folder: string): string[] {
  return readdirSync(join(PROJECT, folder), { recursive: true, withFileTypes: true })
    .filter((entry) => entry.isFile())
    .map(({ parentPath, name }) => relative(PROJECT, join(parentPath, name)).replaceAll(sep, "/"))
    .filter((path) => folder !== "examples" || /^examples\/\w+\.py$/.test(path));
}
