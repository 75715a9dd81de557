/** Library exports, exit codes and event names of a release still exist. */
import assert from "node:assert/strict";
import { test } from "node:test";
import * as library from "../../mod.ts";
import { listExports, readFixture, readSources, RELEASES } from "../harness/compatibility/fixtures.ts";
import { PROJECT } from "../harness/runtime.ts";

type Names = Record<"exports" | "values" | "events", string[]> & { exitCodes: object };

for (const release of RELEASES) {
  const { exports, values, exitCodes, events } = readFixture<Names>(release, "names");

  test(`mod.ts exports every type, value and exit code of ${release}`, () => {
    const current = listExports(PROJECT);
    assert.deepEqual(exports.filter((name) => !current.includes(name)), []);
    assert.deepEqual(values.filter((name) => !(name in library)), []);
    assert.deepEqual({ ...library.EXIT }, { ...library.EXIT, ...exitCodes });
  });

  // Alerts match these values in the status report and in the `event` metric label.
  test(`the source defines every event name of ${release}`, () => {
    const source = readSources(PROJECT).join("\n");
    assert.deepEqual(events.filter((event) => !source.includes(`"${event}"`)), []);
  });
}
