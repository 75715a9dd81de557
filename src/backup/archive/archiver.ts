/**
 * Copies stream messages to the store for point-in-time recovery. A registry lease selects one node as the archiver.
 * While the store is unreachable, the messages remain in the streams and are archived later.
 */
import { errorMessage } from "../../core/errors.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { clusterOf } from "../../cluster/membership.ts";
import type { ChangeStream } from "../../core/change_stream_interface.ts";
import type { Cause, Problems } from "../../core/problems.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { NodeStatus } from "../../state/status.ts";
import type { Store } from "../../core/store_interface.ts";
import { RegistryKey, supportsKeys } from "../../core/registry_client.ts";
import { type Claim, TaskLease } from "../../core/task_lease.ts";
import { Archive, isDamaged, type Line } from "./archive.ts";
import { wantSnapshot } from "../snapshot/scheduler.ts";
import { hasSnapshot, type Manifest, readManifests, snapshotNames } from "../snapshot/manifest.ts";
import { saidNext } from "./merge_streams.ts";
import { type Entry, isFrom, type Position, positionOf, type Positions, type SegmentName } from "./segment.ts";

/** The stored value is the claim itself. */
const KEY = new RegistryKey<{ readonly claim?: Claim }>(
  "messages",
  (text) => text === undefined ? {} : { claim: JSON.parse(text) },
  ({ claim }) => JSON.stringify(claim),
);
/** Another node takes over if the lease is not renewed within this time. */
const CLAIM_MS = 30_000;
/** How often the other nodes try to acquire the lease. */
const OTHERS_MS = 10_000;
/** How often the archiver checks for newly applied messages. */
const LOOK_MS = 250;
/** The minimum delay between segments, unless there is a backlog. */
const EVERY_MS = 5_000;
/** A segment ends once its messages reach this size. */
const SEGMENT_BYTES = 4 * 1024 * 1024;
/** How often the archiver checks for segments that the remaining snapshots no longer need. */
const PRUNE_MS = 600_000;
/** Limits the deletions between writes, because each may take 30 ms in a remote store. */
const REMOVED_AT_ONCE = 20;
const STORED_AGAIN = "archive segment is damaged; archiving its changes again";
const NO_START = "archiving paused until the next snapshot";
const EMPTIED =
  "has no snapshot that the archive can start from; it may have been emptied or replaced. A new snapshot will be taken soon";
/** How often an idle archiver records that the archive is up to date. */
const SEEN_MS = 60_000;
/** A larger difference between the clocks of a node and the broker is treated as a clock error. */
const MAX_SKEW_MS = 60_000;

interface Surroundings {
  readonly dbPath: string;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  /** Signals a graceful shutdown. The archiver stores the remaining messages immediately and then exits. */
  readonly stopping?: AbortSignal | undefined;
  status(): Pick<NodeStatus, "id" | "connected" | "shards">;
  /** Reports schema changes and capture gaps, which must reach the store before the changes that follow them. */
  beforeWrite?(): Promise<void>;
}

/**
 * Archives messages until either signal is aborted. Does nothing with a custom broker that predates registry keys or
 * stream reads.
 */
export async function storeMessages(
  store: Store,
  broker: Pick<Broker, "registry" | "streams">,
  node: Surroundings,
): Promise<void> {
  const { registry, streams } = broker;
  if (!supportsKeys(registry) || streams.some(({ read }) => read === undefined)) return;
  const { runtime: { clock }, problems, signal, stopping } = node;
  const awake = stopping === undefined ? signal : AbortSignal.any([signal, stopping]);
  const says = "cannot archive changes; they remain in the streams";
  const failing = problems.cause({ subject: "node", says, warnsOnly: true });
  const lease = new TaskLease(registry, KEY, { durationMs: CLAIM_MS, reentrant: true });
  const holdsLease = async () => {
    const { id, connected, shards } = node.status();
    if (!connected || shards.some(({ stopped }) => stopped !== null)) return false;
    return lease.isFresh || await lease.acquire(id);
  };
  let archiver: Archiver | undefined;
  let pruneAt = -Infinity;
  while (!signal.aborted) {
    let pause = OTHERS_MS;
    try {
      if (await holdsLease()) {
        archiver ??= new Archiver(store, broker, node);
        if (stopping?.aborted) return await archiver.storeRest();
        // Prune first, because a full store has no room for new segments.
        if (clock.now() >= pruneAt) {
          // Set this first, so that a pruning failure does not block archiving.
          pruneAt = clock.now() + PRUNE_MS;
          await archiver.findUnused();
        }
        await archiver.removeUnused();
        pause = await archiver.goOn();
      } else {
        archiver = undefined;
        lacking(problems).over();
      }
      failing.over();
    } catch (error) {
      // Reload the state from the store, because another node may have taken over.
      archiver = undefined;
      if (!signal.aborted && node.status().connected) {
        failing.met(errorMessage(error));
      }
      pause = EVERY_MS;
    }
    if (stopping?.aborted) return;
    await clock.sleep(pause, awake).catch(() => {/* aborted */});
  }
}

function lacking(problems: Problems): Cause {
  return problems.cause({ subject: "node", says: NO_START, level: "warn", warnsOnly: true });
}

class Archiver {
  private readonly archive: Archive;
  private readonly cluster: string;
  /** The chain being extended. Empty until its first segment is written. */
  private line: Line = [];
  /** Where the next segment starts. For a new chain, `snapshot` is the ID of the snapshot at that position. */
  private end: { readonly positions: Positions; readonly time: number; readonly snapshot?: string } | undefined;
  private wroteAt = -Infinity;
  private seenAt = -Infinity;
  /** The manifest names at the last search for unused segments. */
  private needed = "";
  /** Damaged segments at the end of the chain. They are removed once a replacement segment is written. */
  private damaged: Line = [];
  /** Segments that no snapshot needs and that have not been removed yet. */
  private unused: SegmentName[] = [];

  private readonly streams: readonly ChangeStream[];

  constructor(
    private readonly store: Store,
    private readonly broker: Pick<Broker, "registry" | "streams">,
    private readonly node: Surroundings,
  ) {
    this.streams = broker.streams;
    this.cluster = clusterOf(node.dbPath) ?? "";
    this.archive = new Archive(store, this.cluster, node.signal);
  }

  /** Writes a segment of applied messages if one is due. Returns the delay before the next call, in milliseconds. */
  async goOn(): Promise<number> {
    const { clock } = this.node.runtime;
    const wanted = this.node.status().shards.map(({ cursor }) => cursor);
    const left = this.wroteAt + EVERY_MS - clock.now();
    if (left > 0) return Math.min(left, LOOK_MS);
    this.end ??= await this.findEnd();
    if (this.end === undefined) {
      this.wroteAt = clock.now();
      // A new cluster takes its first snapshot automatically, so that case is not reported as a problem.
      if (await wantSnapshot(this.broker.registry)) {
        lacking(this.node.problems).met(`${this.store.description} ${EMPTIED}`);
      }
      return LOOK_MS;
    }
    lacking(this.node.problems).over();
    const { positions } = this.end;
    const news = positions.map(({ sequence }, shard) => sequence < wanted[shard]!);
    const isNew = news.includes(true);
    if (!isNew && clock.now() < this.seenAt + SEEN_MS) return LOOK_MS;
    if (!await this.isEndThere()) {
      this.end = undefined;
      return 0;
    }
    if (isNew) {
      if (!await this.isSame(positions, news)) throw new Error("the streams were truncated or recreated");
      await this.node.beforeWrite?.();
      const isAll = await this.write(wanted);
      this.line = await this.archive.merge(this.line);
      if (!isAll) return 0;
      this.wroteAt = clock.now();
    } else await this.see(positions);
    return LOOK_MS;
  }

  /**
   * Checks that the chain's last segment or starting snapshot still exists. If the disk was unmounted or rolled back,
   * later segments could never be restored.
   */
  private async isEndThere(): Promise<boolean> {
    const last = this.line.at(-1);
    if (last === undefined) {
      const { snapshot } = this.end!;
      return snapshot !== undefined && await hasSnapshot(this.store, snapshot, this.node.signal);
    }
    const isThere = await this.archive.has(last);
    if (!isThere) this.node.problems.recordEvent("archiveIncomplete", { name: last.name });
    return isThere;
  }

  /** Queues the segments that no snapshot needs for removal. */
  async findUnused(): Promise<void> {
    // Load the chain first, so that unused segments can be dropped from it and are not merged.
    this.end ??= await this.findEnd();
    const names = (await snapshotNames(this.store, this.node.signal)).join();
    if (names === this.needed) return;
    const snapshots = await this.snapshots();
    if (snapshots.length === 0) {
      this.end = undefined;
      return;
    }
    const lines = await this.archive.lines();
    const unused: Line[] = [];
    for (const line of lines) {
      try {
        unused.push(await this.unusedOf(line, line === lines.at(-1), snapshots));
      } catch (error) {
        // Keep a damaged chain, since its range is unknown, and continue with the other chains.
        if (!isDamaged(error)) throw error;
      }
    }
    this.unused = unused.flat();
    const gone = new Set(this.unused.map(({ name }) => name));
    this.line = this.line.filter(({ name }) => !gone.has(name));
    this.needed = names;
  }

  private async unusedOf(line: Line, isNewest: boolean, snapshots: readonly Manifest[]): Promise<Line> {
    const end = await this.archive.readEnd(line);
    if (end === undefined) return [];
    const { to } = end.segment;
    const using = isNewest
      ? snapshots
      : snapshots.filter(({ positions }) => to.some(({ sequence }, shard) => sequence > positions[shard]!));
    if (using.length === 0) return line;
    const oldest = to.map((_, shard) => Math.min(...using.map(({ positions }) => positions[shard]!)));
    return line.slice(0, Math.max(0, await this.archive.placeOf(line, oldest)));
  }

  /**
   * Removes a batch of unused segments, newest first, so that a concurrent restore can still read the start of the
   * chain.
   */
  async removeUnused(): Promise<void> {
    for (const name of this.unused.splice(-REMOVED_AT_ONCE).reverse()) await this.archive.remove(name);
  }

  /** Archives everything that this node has applied so far. */
  async storeRest(): Promise<void> {
    do this.wroteAt = -Infinity; while (await this.goOn() === 0);
  }

  /** Records that the archive is up to date, if the streams confirm that there are no later messages. */
  private async see(positions: Positions): Promise<void> {
    this.seenAt = this.node.runtime.clock.now();
    const time = Date.now();
    const states = await Promise.all(this.streams.map((stream) => stream.state()));
    const sequences = positions.map(({ sequence }) => sequence);
    const isAll = states.every(({ lastSequence }, shard) => lastSequence === sequences[shard]);
    if (isAll) await this.archive.writeSeen({ time, positions: sequences });
  }

  /** Writes the next segment and returns whether it reaches `targets` on every shard. */
  private async write(wanted: readonly number[]): Promise<boolean> {
    const from = this.end!.positions;
    let { time } = this.end!;
    let since = time;
    const to = [...from];
    const entries: Entry[] = [];
    let bytes = 0;
    for await (const { shard, message } of saidNext(this.streams, from, wanted)) {
      // A snapshot stamped by a fast clock must not postdate the changes that follow it.
      if (this.line.length === 0 && entries.length === 0 && time > message.time + MAX_SKEW_MS) {
        since = time = message.time;
      }
      // Cap the timestamp at the local time, or a fast broker clock would postdate all later entries.
      time = Math.max(time, Math.min(message.time, Date.now()));
      entries.push({ shard, time, message });
      to[shard] = positionOf(message);
      bytes += message.data.length;
      if (bytes >= SEGMENT_BYTES) break;
    }
    const written = await this.archive.write({ from, to, entries }, since);
    this.line = [...this.line, written];
    this.end = { positions: to, time };
    for (const segment of this.damaged) if (segment.name !== written.name) await this.archive.remove(segment);
    this.damaged = [];
    return to.every(({ sequence }, shard) => sequence >= wanted[shard]!);
  }

  /**
   * Finds the end of the newest usable chain. Failing that, starts a new chain at the oldest snapshot that the streams
   * still cover.
   */
  private async findEnd(): Promise<Archiver["end"]> {
    [this.line, this.damaged] = [[], []];
    const snapshots = await this.snapshots();
    const line = await this.newestOfUse(snapshots);
    const end = line && await this.archive.readEnd(line);
    if (end !== undefined) {
      const { place, segment: { to } } = end;
      if (to.length === this.streams.length && await this.isSame(to)) {
        [this.line, this.damaged] = [line!.slice(0, place + 1), line!.slice(place + 1)];
        for (const { name } of this.damaged) this.node.runtime.log.warn(STORED_AGAIN, { name });
        return { positions: to, time: line![place]!.until };
      }
    }
    for (const { id, positions, time } of snapshots) {
      const some = positions.map((sequence) => ({ sequence, digest: null }));
      if (some.length !== this.streams.length || !await this.isSame(some)) continue;
      const known = await Promise.all(some.map((one, shard) => this.known(one, shard)));
      return { positions: known, time: Date.parse(time), snapshot: id };
    }
    return undefined;
  }

  /** Returns the newest chain that starts at or before a snapshot. A chain that starts later cannot be restored. */
  private async newestOfUse(snapshots: readonly Manifest[]): Promise<Line | undefined> {
    const lines = snapshots.length === 0 ? [] : await this.archive.lines();
    for (const line of lines.toReversed()) {
      const from = await this.archive.read(line[0]!).then((segment) => segment.from, (error) => {
        if (!isDamaged(error)) throw error;
      });
      if (from === undefined || snapshots.some(({ positions }) => isFrom(from, positions))) return line;
      if (line === lines.at(-1)) this.node.problems.recordEvent("archiveDisconnected", { name: line[0]!.name });
    }
    return undefined;
  }

  private async known({ sequence }: Position, shard: number): Promise<Position> {
    return { sequence, digest: (await this.streams[shard]!.identity(sequence))?.digest ?? null };
  }

  /**
   * Returns whether the streams still continue from `positions`.
   * @param shardMask The shards to check. Defaults to all shards.
   */
  private async isSame(positions: Positions, which?: readonly boolean[]): Promise<boolean> {
    const answers = await Promise.all(positions.map(async ({ sequence, digest }, shard) => {
      if (which?.[shard] === false) return true;
      const stream = this.streams[shard]!;
      const identity = digest === null ? undefined : await stream.identity(sequence);
      if (identity !== undefined) return identity.digest === digest;
      const { firstSequence, lastSequence } = await stream.state();
      return firstSequence <= sequence + 1 && sequence <= lastSequence;
    }));
    return !answers.includes(false);
  }

  private async snapshots(): Promise<readonly Manifest[]> {
    const { manifests } = await readManifests(this.store, this.node.signal);
    return manifests.filter(({ cluster }) => cluster === this.cluster);
  }
}
