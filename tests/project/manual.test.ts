/** Checks that a user can reach every page that a message or a procedure needs. */
import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { join, posix, sep } from "node:path";
import { test } from "node:test";
import { listArchiveContents } from "../../scripts/build/archive_contents.ts";
import { readDocument } from "../harness/documents.ts";
import { PROJECT } from "../harness/runtime.ts";

const ARCHIVE = [...listArchiveContents("linux").keys()];
const GUIDES = ["start", "plain", "site", "operate"].flatMap((folder) => listFiles(`docs/${folder}`, /\.md$/));

function listFiles(folder: string, pattern: RegExp): string[] {
  return readdirSync(join(PROJECT, folder), { recursive: true, encoding: "utf8" })
    .filter((name) => pattern.test(name)).map((name) => `${folder}/${name.replaceAll(sep, "/")}`);
}

/** Returns the files that a page links to, relative to the project. */
function listLinks(page: string): string[] {
  return [...readDocument(page).matchAll(/\]\((?!https?:)([^)#]+)/g)]
    .map(([, path]) => posix.join(posix.dirname(page), path!));
}

function findLinks(pages: readonly string[], matches: (target: string) => boolean): string[] {
  return pages.flatMap((page) => listLinks(page).filter(matches).map((target) => `${page}: ${target}`));
}

function isWithin(path: string, entry: string): boolean {
  return path === entry || path.startsWith(`${entry}/`);
}

test("no guide sends its reader to the internals", () => {
  assert.deepEqual(findLinks(GUIDES, (target) => isWithin(target, "docs/internals")), []);
});

test("the README links to every page of the manual", () => {
  const linked = listLinks("README.md");
  assert.deepEqual([...GUIDES, ...listFiles("docs/reference", /\.md$/)].filter((page) => !linked.includes(page)), []);
});

test("the archive has every file that the README and the guides link to", () => {
  assert.deepEqual(
    findLinks(["README.md", ...GUIDES], (target) => !ARCHIVE.some((name) => isWithin(name, target))),
    [],
  );
});

test("messages name only user pages and headings that the archive and the package have", () => {
  const packaged: string[] = JSON.parse(readDocument("package.json")).files;
  const text = [...listFiles("src", /\.[jt]s$/), ...listFiles("packaging", /\.(service|ya?ml)$/)].map(readDocument)
    .join("\n").replace(/^ *(\/\/|\/?\*).*$/gm, "");
  const mentions = [...text.matchAll(/(?:"([\w ,'-]+)" in )?(docs\/[\w/-]+\.md)/g)];
  assert.ok(mentions.length > 0);
  for (const [mention, heading, page = ""] of mentions) {
    assert.ok(!isWithin(page, "docs/internals"), mention);
    assert.ok(ARCHIVE.includes(page) && packaged.some((entry) => isWithin(page, entry)), mention);
    if (heading !== undefined) assert.ok(readDocument(page).includes(`# ${heading}\n`), mention);
  }
  assert.deepEqual(text.match(/.* in the manual\b.*/g), null, "name the page by its path");
});
