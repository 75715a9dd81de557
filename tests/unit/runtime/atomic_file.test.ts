/** Tests atomic file replacement and the creation of directories. */
import assert from "node:assert/strict";
import { mkdirSync, readdirSync, readFileSync, statSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import {
  createDirectoryDurably,
  createSubdirectoryDurably,
  writeFileAtomic,
} from "../../../src/runtime/atomic_file.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

test("replaces a file with one that only its owner can read", async () => {
  await using folder = await tempFolder();
  const path = folder.file("key");
  writeFileSync(path, "the old content", { mode: 0o644 });
  writeFileAtomic(path, "new");
  assert.equal(readFileSync(path, "utf8"), "new");
  assert.equal(statSync(path).mode & 0o777, 0o600);
  assert.deepEqual(readdirSync(folder.path), ["key"]);
});

test("a failed write removes its temporary file and reports a repeatable error", async () => {
  await using folder = await tempFolder();
  mkdirSync(folder.file("key"));
  assert.throws(() => writeFileAtomic(folder.file("key"), "new"), /key\.\*\.new/);
  assert.deepEqual(readdirSync(folder.path), ["key"]);
});

test("a subdirectory is created with its parents, but never with its root", async () => {
  await using folder = await tempFolder();
  const [root, path] = [folder.file("store"), folder.file("store", "tables", "cluster")];
  assert.throws(() => createSubdirectoryDurably(root, path), { code: "ENOENT" });
  createSubdirectoryDurably(root, root);
  assert.deepEqual(readdirSync(folder.path), []);

  createDirectoryDurably(root);
  createSubdirectoryDurably(root, path);
  assert.equal(statSync(path).mode & 0o777, 0o700);
});

test("a directory is not created if a file is in its way", async () => {
  await using folder = await tempFolder();
  writeFileSync(folder.file("store"), "");
  for (const path of [folder.file("store"), `${folder.file("store")}/`]) {
    assert.throws(() => createDirectoryDurably(path), { code: "EEXIST" });
  }
  assert.throws(() => createDirectoryDurably(folder.file("store", "tables")), { code: "ENOTDIR" });
});
