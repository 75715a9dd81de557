/** Tests that the archiver recovers when the store loses files or is temporarily replaced with an empty directory. */
import assert from "node:assert/strict";
import { rmSync } from "node:fs";
import { test } from "node:test";
import { listRecoveryRanges } from "../../src/backup/restore/recovery_points.ts";
import { CLUSTER, SIGNAL, World } from "../harness/archive_world.ts";
import { tempFolder } from "../harness/tmp.ts";

test("archives every change even if the store is temporarily replaced with an empty directory", async () => {
  await using folder = await tempFolder();
  const world = new World(folder);
  await world.snapshot();
  const said = new Map<number, number[]>();
  await world.run(30 * 21 + 20, (look) => {
    if (look % 21 === 0) said.set(world.say(look % 2), world.positions);
    if (look === 10 * 21 || look === 20 * 21) world.swap();
  });
  for (const [time, positions] of said) assert.deepEqual(await world.at(time), positions);
  assert.equal((await listRecoveryRanges(world.store, SIGNAL)).length, 1);
  assert.match(
    world.log.entries.map(({ message }) => message).join("\n"),
    /archived changes are missing from the store/,
  );
});

test("archives a lost last segment again, even without new writes", async () => {
  await using folder = await tempFolder();
  const world = new World(folder);
  await world.snapshot();
  await world.run(600, (look) => {
    if (look === 21 || look === 42) world.say(0);
    if (look === 63) rmSync(folder.file("messages", CLUSTER, world.segments.at(-1)!));
  });
  assert.deepEqual(await world.at(), [2, 0]);
});

test("fills a gap by archiving again from the position before it", async () => {
  await using folder = await tempFolder();
  const world = new World(folder);
  await world.snapshot();
  await world.segmentsOf([0, 1, 0, 1]);
  rmSync(folder.file("messages", CLUSTER, world.segments[1]!));
  await world.segmentsOf([0]);
  assert.deepEqual(await world.at(), world.positions);
  assert.equal((await listRecoveryRanges(world.store, SIGNAL)).length, 1);
});

test("requests a snapshot if the store contains none of the cluster's snapshots", async () => {
  await using folder = await tempFolder();
  const world = new World(folder);
  world.say(0);
  await world.run(30);
  assert.deepEqual([world.facts.get("snapshots"), world.log.entries], [undefined, []]);
  const made = { id: "elsewhere", time: 0, positions: [0, 0] };
  world.facts.set("snapshots", JSON.stringify(made));
  await world.run(30);
  assert.deepEqual(JSON.parse(world.facts.get("snapshots")!), { ...made, isWanted: true });
  assert.match(world.log.entries[0]!.fields.reason as string, /no snapshot that the archive can start from/);
});
