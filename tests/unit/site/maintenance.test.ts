/** Tests the recovery from a crash while a working copy is being installed or removed. */
import assert from "node:assert/strict";
import { existsSync, linkSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { locateOriginal } from "../../../src/runtime/original_database.ts";
import { installWorkingCopy, reinstateOriginal, workingCopyPath } from "../../../src/site/working_copy.ts";
import { removeDatabase } from "../../../src/state/data_directory.ts";
import { tempFolder } from "../../harness/tmp.ts";

const SUFFIXES = ["-shm", "-wal", ""];

for (let linked = 0; linked <= SUFFIXES.length; linked++) {
  test(`the original returns with its WAL if ${linked} of its files are at the usual path`, async () => {
    await using folder = await tempFolder();
    const path = folder.file("app.db");
    mkdirSync(`${path}-marmot`);
    for (const suffix of SUFFIXES) writeFileSync(path + suffix, `original${suffix}`);
    writeFileSync(workingCopyPath(path), "copy");
    installWorkingCopy(path);
    assert.deepEqual([readFileSync(path, "utf8"), existsSync(`${path}-wal`)], ["copy", false]);
    removeDatabase(path);
    writeFileSync(`${path}-journal`, "the command's");
    for (const suffix of SUFFIXES.slice(0, linked)) linkSync(locateOriginal(path) + suffix, path + suffix);
    reinstateOriginal(path);
    for (const suffix of SUFFIXES) assert.equal(readFileSync(path + suffix, "utf8"), `original${suffix}`);
    assert.deepEqual([locateOriginal(path), existsSync(`${path}-journal`)], [path, false]);
  });
}
