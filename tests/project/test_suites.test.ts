/** Checks that every test file is assigned to a suite and a runtime. */
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { DEVICE_EXCEPTIONS, runsWithDevices } from "../../scripts/test_devices.ts";
import { estimateDuration, updateDurations } from "../../scripts/test_durations.ts";
import { parseShard, selectShard } from "../../scripts/test_shards.ts";
import {
  canTestExecutable,
  EXECUTABLE_TESTS,
  isInSuite,
  isListed,
  LISTED_NAMES,
  runtimesInSuite,
  runtimesOf,
} from "../../scripts/test_suites.ts";
import { PROJECT } from "../harness/runner/runtime.ts";

const FILES = readdirSync(join(PROJECT, "tests"), { recursive: true })
  .map((name) => `tests/${name}`.replaceAll("\\", "/"))
  .filter((name) => name.endsWith(".test.ts"));

test("every name in the suite lists matches a test file", () => {
  assert.deepEqual(LISTED_NAMES.filter((name) => !FILES.some((file) => isListed(file, [name]))), []);
});

test("every exception from the run with devices names an existing file, or a test of that run", () => {
  const selected = FILES.filter(runsWithDevices);
  assert.ok(selected.includes("tests/e2e/keys.test.ts") && selected.every(canTestExecutable), String(selected));
  const source = selected.map((file) => readFileSync(join(PROJECT, file), "utf8")).join("");
  for (const { files = [], tests = [] } of DEVICE_EXCEPTIONS) {
    assert.deepEqual(files.filter((name) => !FILES.some((file) => isListed(file, [name]))), []);
    assert.deepEqual(tests.filter((start) => !source.includes(start)), []);
  }
});

test("the fast and integration suites together run every file once, except for soak tests", () => {
  const others = FILES.filter((file) => isInSuite(file, "fast") === isInSuite(file, "integration"));
  assert.deepEqual(others.toSorted(), [
    "tests/applications/django.test.ts",
    "tests/applications/django_deferred.test.ts",
    "tests/applications/drizzle.test.ts",
    "tests/applications/replicated_schema.test.ts",
    "tests/applications/sequelize.test.ts",
    "tests/broker/shrink.test.ts",
    "tests/broker/store_integrity.test.ts",
    "tests/cluster/address_change.test.ts",
    "tests/cluster/autocluster.test.ts",
    "tests/cluster/demo.test.ts",
    "tests/cluster/distant_brokers.test.ts",
    "tests/cluster/fault_matrix_invited.test.ts",
    "tests/cluster/five_brokers.test.ts",
    "tests/cluster/manifest_full_stop.test.ts",
    "tests/cluster/manifests.test.ts",
    "tests/cluster/production.test.ts",
    "tests/cluster/replaced_volumes.test.ts",
    "tests/cluster/seed_rollback.test.ts",
    "tests/cluster/seed_rollback_early.test.ts",
    "tests/cluster/take_over.test.ts",
    "tests/cluster/two_machines_cut_off.test.ts",
    "tests/e2e/backup_docs.test.ts",
    "tests/e2e/cluster_clone.test.ts",
    "tests/e2e/deferred.test.ts",
    "tests/e2e/guide_examples.test.ts",
    "tests/e2e/lifecycle.test.ts",
    "tests/e2e/lock_library.test.ts",
    "tests/e2e/machines.test.ts",
    "tests/e2e/outage.test.ts",
    "tests/e2e/slow_link.test.ts",
    "tests/e2e/wal.test.ts",
    "tests/project/package.test.ts",
    "tests/project/package_from_git.test.ts",
    "tests/property/restore_histories.test.ts",
    "tests/property/simulation_tool.test.ts",
    "tests/property/torture.test.ts",
  ]);
  assert.ok(others.every((file) => isInSuite(file, "soak")));
});

test("every file runs on each of its runtimes, and at most once on each in CI", () => {
  for (const file of FILES) {
    const inCi = [...runtimesInSuite(file, "fast"), ...runtimesInSuite(file, "integration")];
    const onlyInSoak = runtimesInSuite(file, "soak").filter((runtime) => !inCi.includes(runtime));
    assert.deepEqual([...inCi, ...onlyInSoak], runtimesOf(file), file);
  }
});

test("the soak suite runs every file from which the integration suite omits a test", () => {
  const files = FILES.filter((file) => /\bsoakOnly\(/.test(readFileSync(join(PROJECT, file), "utf8")));
  assert.ok(files.length > 0);
  assert.deepEqual(files.filter((file) => runtimesInSuite(file, "soak").length === 0), []);
});

test("the shards run each file once, and differ by less than the heaviest file", () => {
  const weigh = (file: string) => file.length ** 2;
  for (const count of [1, 2, 4, 7]) {
    const shards = Array.from({ length: count }, (_, i) => selectShard(FILES, parseShard(`${i + 1}/${count}`)!, weigh));
    assert.deepEqual(shards.flat().sort(), FILES.toSorted());
    const loads = shards.map((files) => files.reduce((sum, file) => sum + weigh(file), 0));
    assert.ok(Math.max(...loads) - Math.min(...loads) < Math.max(...FILES.map(weigh)));
  }
});

test("a run records the durations of its own suite, and other suites fall back to them", () => {
  const durations = updateDurations({ fast: { a: 1 }, integration: { removed: 2 }, soak: { b: 90 } }, [
    { suite: "integration", seconds: { b: 20, c: 5 } },
    { suite: "integration", seconds: { b: 10 } },
    { suite: undefined, seconds: { b: 99 } },
  ]);
  assert.deepEqual(durations, { fast: { a: 1 }, integration: { b: 20, c: 5 }, soak: { b: 90 } });
  assert.deepEqual(["a", "b", "c"].map((file) => estimateDuration(durations, "soak", file)), [1, 90, 5]);
  assert.equal(estimateDuration(durations, "integration", "b"), 20);
});

test("a shard must be one of its parts", () => {
  assert.deepEqual(["0/4", "5/4", "1/0", "2", "", "1/2/3", "-1/2", "1.5/2"].filter(parseShard), []);
});

test("every test file has a runtime or tests the executable", () => {
  assert.deepEqual(FILES.filter((file) => runtimesOf(file).length === 0 && !canTestExecutable(file)), []);
});

test("a file that tests only executables is assigned to one", () => {
  const assigned = Object.values(EXECUTABLE_TESTS).flat();
  assert.deepEqual(FILES.filter((file) => runtimesOf(file).length === 0 && !isListed(file, assigned)), []);
});
