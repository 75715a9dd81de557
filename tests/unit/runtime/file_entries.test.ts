/** Tests the retries of renames and deletions, with the errors that Windows reports for open files. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { EXIT } from "../../../src/core/errors.ts";
import { FileInUseError, SharingRetries } from "../../../src/runtime/file_entries.ts";
import { toPermissionError } from "../../../src/runtime/permissions.ts";

/** Deletes a file in which the first `failures` attempts fail. Returns the number of attempts and the final error. */
type Deletion = (retries: SharingRetries, code: string, failures: number) => Promise<[number, unknown]>;

function defineDeletion(run: (retries: SharingRetries, action: () => void) => unknown): Deletion {
  return async (retries, code, failures) => {
    let attempts = 0;
    const action = () => {
      if (++attempts <= failures) throw Object.assign(new Error(code), { code });
    };
    const error = await Promise.try(run, retries, action).then(() => undefined, (thrown: unknown) => thrown);
    return [attempts, error];
  };
}

const DELETIONS = {
  "a synchronous": defineDeletion((retries, action) => retries.runSync("delete a.db", "a.db", action)),
  "an asynchronous": defineDeletion((retries, action) => retries.run("delete a.db", "a.db", () => Promise.try(action))),
};

for (const [kind, remove] of Object.entries(DELETIONS)) {
  test(`${kind} operation on Windows waits until another program has closed the file`, async () => {
    for (const code of ["EBUSY", "EPERM", "EACCES"]) {
      assert.deepEqual(await remove(new SharingRetries("win32"), code, 3), [4, undefined]);
    }
  });

  test(`${kind} operation reports other errors, and those of other systems, at once`, async () => {
    for (const [platform, code] of [["win32", "ENOENT"], ["linux", "EBUSY"], ["darwin", "EPERM"]] as const) {
      const [attempts, error] = await remove(new SharingRetries(platform), code, 3);
      assert.deepEqual([attempts, String(error)], [1, `Error: ${code}`]);
    }
  });

  test(`${kind} operation names a file that stays open, and waits for it again only after a success`, async () => {
    const retries = new SharingRetries("win32", 30);
    const [attempts, error] = await remove(retries, "EBUSY", Infinity);
    assert.equal(attempts, 4);
    assert.ok(error instanceof FileInUseError && error.code === "EBUSY");
    assert.match(toPermissionError(error)!.message, /^Cannot delete a\.db: another program has it open/);
    assert.equal(toPermissionError(error)!.exitCode, EXIT.database);
    assert.equal((await remove(retries, "EBUSY", Infinity))[0], 1);
    assert.deepEqual(await remove(retries, "EBUSY", 0), [1, undefined]);
    assert.deepEqual(await remove(retries, "EBUSY", 2), [3, undefined]);
  });
}
