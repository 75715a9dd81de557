/** Decides whether a write to the registry changes only what belongs to the writing node. */
import { isDeepStrictEqual } from "node:util";
import * as v from "valibot";
import {
  addHolder,
  mapFloors,
  mergeFloors,
  type PartitionMap,
  releaseFormer,
  removeHolder,
  resizeHolder,
} from "../../cluster/partition_map.ts";
import { omitIds } from "../../cluster/splits.ts";
import { isRestrictedId, may } from "../../core/roles.ts";
import { EXPECTED_REVISION_HEADER } from "../../nats/kv_store.ts";
import type { Identity } from "./identity.ts";
import type { Publication } from "./protocol.ts";
import { LIMITS } from "./quotas.ts";
import { conflictError, ensure, parseCanonicalJson } from "./rejection.ts";
import { DEVICE_ID_BASE } from "../../sqlite/metadata/device_ids.ts";
import type { HighestIds } from "../../sqlite/metadata/id_partitions.ts";

/** Every partition has a copy of the floors, so a node may add only this much to their list of tables. */
const MAX_FLOOR_LENGTH = 8 * 1024;
const FOREIGN_CHANGE = "it changes more than its own entry";

const count = v.pipe(v.number(), v.safeInteger(), v.minValue(0));
const [strings, counts] = [v.array(v.string()), v.array(count)];
const rowId = v.pipe(v.string(), v.regex(/^-?\d{1,19}$/));
const vectorSchema = v.record(v.string(), v.looseObject({ nonce: v.string(), epoch: count, number: count }));
const printable = v.pipe(v.string(), v.regex(/^\P{Cc}*$/u));
const absent = v.optional(v.never());
const optionalText = v.nullish(v.string());
const faultSchema = v.looseObject({
  ...v.entriesFromList(["code", "cause", "remedy"], v.string()),
  ...v.entriesFromList(["subject", "name", "since"], optionalText),
  severity: v.picklist(["error", "warning"]),
});
/** Other nodes rely on the types in a `NodeReport`. A newer version may add fields. */
const reportSchema = v.looseObject({
  ...v.entriesFromList(["id", "key", "role", "name", "version", "schema"], printable),
  ...v.entriesFromList(["features", "stops"], strings),
  ...v.entriesFromList(["dropped", "incomplete"], v.optional(strings)),
  ...v.entriesFromList(["reached", "stranded", "durable"], v.optional(counts)),
  // These describe a broker, a site or a backup, or are added by the node that lists the report.
  ...v.entriesFromList(
    ["server", "mainNode", "forgetAfterMs", "backup", "unwrittenFiles", "siteFailure"],
    absent,
  ),
  ...v.entriesFromList(["lastContact", "broker", "snapshot", "snapshotStore"], absent),
  time: v.pipe(v.string(), v.isoTimestamp()),
  restored: v.optional(v.string()),
  device: v.literal(true),
  call: v.nullable(v.string()),
  cursors: counts,
  pending: count,
  accepted: v.optional(v.record(v.string(), vectorSchema)),
  agreed: v.optional(v.looseObject({ version: count, differs: strings })),
  faults: v.array(faultSchema),
});
/** It has none of the fields with which a donor responds. */
const transferRequestSchema = v.strictObject({
  id: v.pipe(v.string(), v.maxLength(16)),
  from: v.optional(v.pipe(counts, v.maxLength(256))),
  ...v.entriesFromList(["canRelay", "readsStaged", "isResuming"], v.optional(v.boolean())),
});
const floorSchema = v.record(v.string(), rowId);
const patternsSchema = v.strictObject({
  nodes: v.record(v.string(), v.strictObject({ include: strings, exclude: strings })),
  changed: v.unknown(),
});

const splitsSchema = v.strictObject({ nodes: strings, republished: v.array(v.looseObject({ by: v.string() })) });
type Splits = v.InferOutput<typeof splitsSchema>;
const republicationSchema = v.strictObject({
  by: v.string(),
  time: v.number(),
  at: v.number(),
  seen: v.array(vectorSchema),
  moved: v.array(v.strictTuple([v.string(), rowId, rowId])),
  reused: v.optional(v.array(v.strictTuple([v.string(), rowId]))),
  isDone: v.boolean(),
});

/** @throws unless the node may replace the stored text `before` with the value `after` */
type SharedCheck = (before: string | undefined, after: unknown, node: Identity) => void | Promise<void>;

/** The registry keys that hold an entry of each node, or a request. */
export const SHARED_KEYS: Readonly<Record<string, SharedCheck>> = {
  handover: checkTransferRequest,
  nodes: checkDirectory,
  "table-patterns": checkTablePatterns,
  lanes: checkPartitions,
  splits: checkSplits,
};

/** The write replaces only the revision that it names, so comparing it with that revision is free of races. */
export async function checkSharedWrite({ headers, data }: Publication, key: string, node: Identity): Promise<void> {
  node.usage.spend("cluster-wide requests");
  const { text, revision } = await node.withRegistry((registry) => registry.readDated!(key));
  if (headers.get(EXPECTED_REVISION_HEADER) !== String(revision)) throw conflictError("the entry has changed");
  ensure(data.length <= Math.max(LIMITS.sharedEntryBytes, text?.length ?? 0), "the entry is full");
  await SHARED_KEYS[key]!(text, parseCanonicalJson(data), node);
}

/** A report with another key would make `marmot forget` revoke that key instead. */
export async function checkReport(value: unknown, id: string, node: Identity): Promise<void> {
  const { key, role } = node.restriction;
  requireSmall(value);
  const report = v.parse(reportSchema, value);
  const describesWriter = report.id === id && report.key === key && report.role === role;
  ensure(describesWriter, "the report describes another node");
  await node.useId(id);
}

function checkTransferRequest(before: string | undefined, after: unknown, { usage }: Identity): void {
  v.parse(transferRequestSchema, after);
  // A node repeats its request while no donor responds, which causes no further snapshot.
  const isWaiting = before !== undefined && v.is(transferRequestSchema, JSON.parse(before));
  if (!isWaiting) usage.spend("snapshot requests");
}

async function checkDirectory(before: string | undefined, after: unknown, node: Identity): Promise<void> {
  const schema = v.array(v.looseObject({ id: v.string() }));
  const [earlier, later] = [v.parse(schema, JSON.parse(before ?? "[]")), v.parse(schema, after)];
  const isForeign = ({ id }: { id: string }) => !id.endsWith(node.tag);
  ensure(isDeepStrictEqual(earlier.filter(isForeign), later.filter(isForeign)), FOREIGN_CHANGE);
  const own = later.filter((entry) => !isForeign(entry));
  requireSmall(own);
  const listsEachIdOnce = own.length > 0 && new Set(own.map(({ id }) => id)).size === own.length;
  ensure(listsEachIdOnce, "each of its IDs needs one entry");
  for (const report of own) await checkReport(report, report.id, node);
}

function checkTablePatterns(before: string | undefined, after: unknown, { tag }: Identity): void {
  const split = ({ nodes, changed }: v.InferOutput<typeof patternsSchema>) => {
    const { own = [], others = [] } = Object.groupBy(
      Object.entries(nodes),
      ([id]) => id.endsWith(tag) ? "own" : "others",
    );
    return { own, foreign: [changed, others] };
  };
  const { own, foreign } = split(v.parse(patternsSchema, after));
  const earlier = split(JSON.parse(before ?? '{"nodes":{},"changed":{}}'));
  const keepsForeignPatterns = isDeepStrictEqual(earlier.foreign, foreign);
  ensure(keepsForeignPatterns, FOREIGN_CHANGE);
  requireSmall(own);
}

/** Accepts exactly the results of one step of the ID allocator for one of the node's own names. */
function checkPartitions(before: string | undefined, after: unknown, { restriction, tag }: Identity): void {
  ensure(may(restriction, "change rows") && before !== undefined, "it has no row IDs to allocate");
  const map: PartitionMap = JSON.parse(before);
  const next = after as PartitionMap;
  checkPartitionNames(listOwnPartitions(next, tag));
  const floor = v.parse(floorSchema, next.floor ?? {});
  checkSharedFloor(map, floor);
  const matchesNext = (step: PartitionMap) => isDeepStrictEqual(JSON.parse(JSON.stringify(step)), next);
  const isAllocatorStep = listAllocatorSteps(map, next, floor, tag).some(matchesNext);
  ensure(isAllocatorStep || onlyRaisesFloors(map, next), FOREIGN_CHANGE);
}

function listOwnPartitions({ nodes }: PartitionMap, tag: string): string[] {
  return Object.keys(nodes).filter((name) => name.endsWith(tag));
}

function checkPartitionNames(names: readonly string[]): void {
  ensure(names.every((name) => /^(clone-)?[0-9a-f]{32,40}$/.test(name)), "a partition has an invalid name");
  ensure(
    names.length <= LIMITS.nodeIds,
    `its key has ${LIMITS.nodeIds} ID partitions; forget the node and invite it again`,
  );
}

function checkSharedFloor(map: PartitionMap, floor: HighestIds): void {
  const changed = Object.entries(floor).filter(([table, id]) => id !== (map.floor?.[table] ?? map.offer?.floor[table]));
  const isWithinDeviceIds = changed.every(([, id]) => Number(id) <= DEVICE_ID_BASE);
  ensure(isWithinDeviceIds, "it would raise an ID counter too far");
  const addsTables = Object.keys(floor).some((table) => !(table in { ...map.floor, ...map.offer?.floor }));
  ensure(!addsTables || JSON.stringify(floor).length <= MAX_FLOOR_LENGTH, "it lists too many tables");
}

/** Returns every map that the allocator can derive from `map` in one step, given the new names and floor of `next`. */
function listAllocatorSteps(map: PartitionMap, next: PartitionMap, floor: HighestIds, tag: string): PartitionMap[] {
  const held = listOwnPartitions(map, tag);
  const added = listOwnPartitions(next, tag).filter((name) => map.nodes[name] === undefined);
  const renameHolder = (from: string, to: string): PartitionMap => {
    const { [from]: entry, ...others } = map.nodes;
    return { ...map, nodes: { ...others, [to]: entry! } };
  };
  return [
    ...held.map((name) => resizeHolder(map, name)),
    ...held.map((name) => releaseFormer(map, name, floor)),
    ...held.filter((name) => name.startsWith("clone-")).map((name) => removeHolder(map, name, {}, "left")),
    ...held.flatMap((from) => added.map((to) => renameHolder(from, to))),
    ...added.map((name) => addHolder(map, name)),
  ].filter((step) => step !== undefined);
}

/** A device does this before it publishes the changes that the broker has lost. No floor may exceed the shared one. */
function onlyRaisesFloors(map: PartitionMap, next: PartitionMap): boolean {
  const listFloors = (
    { nodes, offer, floor }: PartitionMap,
  ) => [floor, offer?.floor, ...Object.values(nodes).map((one) => one.floor)];
  const withoutFloors = (one: PartitionMap) => JSON.stringify(mapFloors(one, () => ({})));
  const [earlier, later] = [listFloors(map), listFloors(next)];
  const isRaised = (floor: unknown, index: number) => {
    const own = v.parse(floorSchema, floor);
    const highest = mergeFloors(earlier[index], next.floor);
    const lowersNothing = isDeepStrictEqual(mergeFloors(earlier[index], own), own);
    const staysWithinShared = isDeepStrictEqual(mergeFloors(highest, own), highest);
    return lowersNothing && staysWithinShared;
  };
  const changesOnlyFloors = withoutFloors(map) === withoutFloors(next);
  const keepsOrRaises = (floor: unknown, index: number) =>
    floor === undefined ? earlier[index] === undefined : isRaised(floor, index);
  return changesOnlyFloors && later.every(keepsOrRaises);
}

/** Full members ignore these records; see `selectCredible`. */
async function checkSplits(before: string | undefined, after: unknown, node: Identity): Promise<void> {
  const earlier: Splits = JSON.parse(before ?? '{"nodes":[],"republished":[]}');
  const later = v.parse(splitsSchema, after);
  const isOwn = (id: string) => id.endsWith(node.tag);
  const selectForeign = ({ nodes, republished }: Splits): Splits => ({
    nodes: nodes.filter((id) => !isOwn(id)),
    republished: republished.filter(({ by }) => !isOwn(by)),
  });
  ensure(keepsSplits(selectForeign(earlier), selectForeign(later)), FOREIGN_CHANGE);
  const own = v.parse(v.array(republicationSchema), later.republished.filter(({ by }) => isOwn(by)));
  ensure(own.length === 0 || may(node.restriction, "change rows"), "it cannot publish rows");
  const ids = later.nodes.filter(isOwn);
  requireSmall([ids, own.map(omitIds)]);
  for (const id of new Set([...ids, ...own.map(({ by }) => by)])) await node.useId(id);
}

/** A new record may drop the IDs from the earlier records of restricted nodes. Everything else must stay. */
function keepsSplits(earlier: Splits, later: Splits): boolean {
  const keepsRecords = earlier.republished.length === later.republished.length &&
    earlier.republished.every((record, index) => {
      const isUnchanged = isDeepStrictEqual(record, later.republished[index]);
      const onlyDropsIds = [omitIds(record), { ...record, moved: [] }].some((shortened) =>
        isDeepStrictEqual(shortened, later.republished[index])
      );
      return isUnchanged || (isRestrictedId(record.by) && onlyDropsIds);
    });
  return keepsRecords && isDeepStrictEqual(earlier.nodes, later.nodes);
}

function requireSmall(value: unknown): void {
  ensure(JSON.stringify(value).length <= LIMITS.entryBytes, "its entry is too large");
}
