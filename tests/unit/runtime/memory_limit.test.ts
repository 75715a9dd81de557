/** Tests how the memory limit is read from both versions of control groups. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { readControlGroupLimit, readFreeSwap } from "../../../src/runtime/memory_limit.ts";

const VERSION_2_MOUNT = "35 24 0:30 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,memory_recursiveprot\n";

/** @param limits the contents of files by their path below /sys/fs/cgroup */
function readLimit(groups: string, mounts: string, limits: Record<string, string>): number {
  const files: Record<string, string> = { "/proc/self/cgroup": groups, "/proc/self/mountinfo": mounts };
  for (const [path, text] of Object.entries(limits)) files[`/sys/fs/cgroup/${path}`] = `${text}\n`;
  return readControlGroupLimit((path) => files[path] ?? "");
}

function describeVersion1Mounts(root: string): string {
  return `37 36 0:33 ${root} /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu
40 36 0:36 ${root} /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
46 36 0:42 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n`;
}

test("the lowest hard or soft limit of a version 2 group and its ancestors applies", () => {
  const limits = { "a/memory.max": "500", "a/b/memory.max": "max", "a/b/c/memory.max": "900", "a/d/memory.max": "1" };
  assert.equal(readLimit("0::/a/b/c\n", VERSION_2_MOUNT, limits), 500);
  assert.equal(readLimit("0::/a/b/c\n", VERSION_2_MOUNT, { ...limits, "a/b/c/memory.high": "300" }), 300);
});

test("a version 1 group inherits the limit of an ancestor in the memory hierarchy", () => {
  const limits = { "memory/a/memory.limit_in_bytes": "500", "memory/a/b/memory.limit_in_bytes": "9223372036854771712" };
  assert.equal(readLimit("5:cpu:/c\n4:memory:/a/b\n0::/\n", describeVersion1Mounts("/"), limits), 500);
});

test("a container finds its limit at the root of the mount", () => {
  assert.equal(readLimit("0::/\n", VERSION_2_MOUNT, { "memory.max": "500" }), 500);
  const limits = { "memory/memory.limit_in_bytes": "500" };
  assert.equal(readLimit("4:memory:/docker/a\n", describeVersion1Mounts("/docker/a"), limits), 500);
  assert.equal(readLimit("4:memory:/docker/b\n", describeVersion1Mounts("/docker/a"), limits), Infinity);
});

test("there is no limit without control groups, or if none sets one", () => {
  assert.equal(readLimit("", "", {}), Infinity);
  assert.equal(readLimit("0::/a\n", VERSION_2_MOUNT, { "a/memory.max": "max" }), Infinity);
});

test("a version 1 container finds the limit of a hidden ancestor in its statistics", () => {
  const limits = {
    "memory/memory.limit_in_bytes": "9223372036854771712",
    "memory/memory.stat": "cache 7\nhierarchical_memory_limit 500\nhierarchical_memsw_limit 900",
  };
  assert.equal(readLimit("4:memory:/ecs/task/a\n", describeVersion1Mounts("/ecs/task/a"), limits), 500);
});

test("reads the free swap space, of which other systems have none", () => {
  assert.equal(readFreeSwap(() => "SwapTotal:       4096 kB\nSwapFree:        2048 kB\n"), 2 * 2 ** 20);
  assert.equal(readFreeSwap(() => ""), 0);
});
