/** Runs a verification: compares tables across nodes chunk by chunk and reports the rows that differ. */
import type { Clock } from "../../core/runtime_interface.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { sleepUntilWoken } from "../../core/async.ts";
import type { Key, SqlValue, TableShape } from "../../wire/change.ts";
import { type ChunkResponse, type KeyDigest, ROW_MISSING, ROW_PENDING } from "../../wire/verify_codec.ts";
import { serializeKey } from "../../wire/row_key.ts";
import { type ChunkExchange, MAX_QUEUED_MESSAGES, type Recipients } from "./chunk_exchange.ts";
import { isTransientReadError } from "./chunk_digest.ts";
import type { RepairContext } from "./context.ts";
import { DAMAGE_REASON } from "../../state/damage_marker.ts";
import { toApplicationName } from "../../core/table_filter.ts";

/** The initial and maximum chunk size. A chunk shrinks if a node cannot read it in time. */
const FIRST_CHUNK_ROWS = 200;
const MAX_CHUNK_ROWS = 2_000;
/** The maximum while the digests of whole chunks are equal, so that no node has to read the rows. */
const MAX_DIGESTED_CHUNK_ROWS = 16_000;
/** After sums have been cut, this many chunks keep the smaller size, because such a cut wastes a request. */
const STEADY_CHUNKS_AFTER_CUT = 20;
/**
 * The next chunk starts after this time even if the previous one has not finished, so that a distant node does not cost
 * a round trip per chunk. Reading a chunk takes half as long at most, which leaves time for replication.
 */
const CHUNK_INTERVAL_MS = 50;
/** Limits the pause after a slow chunk, which has usually waited for a node or the broker instead of reading. */
const MAX_REST_MS = 10_000;
/** Limits concurrent chunks. On a slow link, their responses delay replication. */
const MAX_AWAITED_RESPONSES = 32;
/** The maximum number of keys in one row check or publish command. */
const MAX_KEYS_PER_MESSAGE = 100;
/** A differing row is checked this many times, so that a partially replicated change is not reported. */
const MIN_ROW_CHECKS = 3;
/** Checks continue up to this limit while a missing row may have been displaced by a pending entry. */
const MAX_ROW_CHECKS = 10;
const RECHECK_DELAY_MS = 400;
/** The delay before retrying a read that failed because of a lock or a schema change. */
const BUSY_RETRY_MS = 50;
/**
 * Unless it is being repaired, a table is abandoned after this many differences. It is probably unrelated or outdated.
 */
const MAX_TABLE_DIFFERENCES = 1_000;
/** The maximum number of differing rows that the result lists. */
const MAX_REPORTED_ROWS = 1_000;

export interface VerificationPlan extends Recipients {
  /** The IDs of offline nodes. They are reported as not responding, without waiting for them. */
  readonly absent?: readonly string[] | undefined;
  /** The table to compare. The default is all captured tables. */
  readonly table?: string | undefined;
  /** The node that republishes its version of each differing row. If omitted, nothing is repaired. */
  readonly from?: string | undefined;
  /** After each chunk, verification pauses for this multiple of the time that the chunk took. */
  readonly rest: number;
}

/** A row that differs between nodes. */
export interface RowDifference {
  readonly table: string;
  /** The primary key, as pairs of column name and value. */
  readonly key: readonly (readonly [column: string, value: SqlValue])[];
  /** Maps each node ID to the digest of its row, or to "missing". */
  readonly rows: Readonly<Record<string, string>>;
}

/** The result of a verification, which is updated as it runs. */
export interface VerificationResult {
  /** The table that is being compared. */
  table: string | undefined;
  tablesDone: number;
  rows: number;
  /** The total number of differing rows. */
  differences: number;
  /** The number of differing rows in each planned table, by case-folded name. */
  readonly tableDifferences: Map<string, number>;
  /** The first differing rows, up to MAX_REPORTED_ROWS. */
  readonly differing: RowDifference[];
  /** Tables whose comparison stopped because too many rows differ. */
  readonly unfinished: string[];
  /** Folded names of tables whose comparison stopped because fewer than two nodes could take part. */
  readonly abandoned: Set<string>;
  /** The number of rows that the `from` node was instructed to republish. */
  published: number;
  /** The nodes that did not respond. */
  readonly silent: Set<string>;
  /** The reasons why nodes could not compare tables, keyed by table and node. */
  readonly skipped: Map<string, { readonly table: string; readonly node: string; readonly reason: string }>;
  /** True if one of those reasons is an error. */
  hasFailedRead: boolean;
  /** Tables in which a single node differs from all other nodes. Despite the name, they have not been repaired. */
  readonly settled: { readonly table: string; readonly node: string }[];
}

interface VerificationContext {
  readonly node: RepairContext;
  readonly exchange: ChunkExchange;
  readonly clock: Clock;
}

/** A local table and the shard on which it is being compared. */
interface TableShard {
  readonly shard: number;
  /** False if only the rows of that shard are compared. A digest includes those of all shards. */
  readonly acceptsDigest: boolean;
  readonly name: string;
  readonly shape: TableShape;
  readonly collations: readonly string[];
  readonly scan: Scan;
}

/** The state of one table's comparison. */
interface Scan {
  /** The shards that carry the table's rows. */
  readonly shards: readonly number[];
  chunkRows: number;
  maxChunkRows: number;
  /** The number of chunks to start before their size doubles again. */
  steadyChunks: number;
  differences: number;
  /** True once further chunks would be pointless. */
  isOver: boolean;
}

/** A row and the state that each node reported for it. */
interface CheckedRow {
  readonly key: Key;
  readonly rows: Readonly<Record<string, string>>;
}

export class Verification {
  readonly result: VerificationResult = {
    table: undefined,
    tablesDone: 0,
    rows: 0,
    differences: 0,
    tableDifferences: new Map(),
    differing: [],
    unfinished: [],
    abandoned: new Set(),
    published: 0,
    silent: new Set(),
    skipped: new Map(),
    hasFailedRead: false,
    settled: [],
  };

  /** The outlier node of each differing row in the current table. Contains undefined if some row has no outlier. */
  private outliers = new Set<string | undefined>();

  /** One promise per recent step, which resolves when that step and all earlier ones have finished. */
  private readonly steps: Promise<unknown>[] = [];

  constructor(private readonly context: VerificationContext, private readonly plan: VerificationPlan) {
    for (const node of plan.absent ?? []) this.result.silent.add(node);
  }

  /** Compares the planned tables and resolves with the result. Rejects if the signal is aborted. */
  async run(signal: AbortSignal): Promise<VerificationResult> {
    const { result, plan, context: { node } } = this;
    const tables = node.listTables().filter((table) =>
      plan.table === undefined || [table, toApplicationName(table)].includes(fold(plan.table))
    );
    for (const table of tables) result.tableDifferences.set(table, 0);
    if (tables.length === 0 && plan.table !== undefined) {
      throw new Error(`table ${plan.table} is not replicated on this node`);
    }
    for (const table of tables) {
      result.table = table;
      await this.compareTable(table, signal);
      this.startStep(async (earlier) => {
        await earlier;
        await this.reportOutlier(table, signal);
        this.outliers = new Set();
        if (!result.abandoned.has(table)) result.tablesDone++;
      });
    }
    await this.steps.at(-1);
    result.table = undefined;
    return result;
  }

  /** Sends one request without rows on every shard in use, and returns the IDs of the nodes that ignore one. */
  async probe(signal: AbortSignal): Promise<string[]> {
    const { node } = this.context;
    const probed = new Set<number>();
    for (const table of node.listTables()) {
      const shape = await this.readWithRetry(() => node.getShape(table), signal);
      if (shape === undefined) continue;
      for (const shard of node.listShards(table).filter((shard) => !probed.has(shard))) {
        probed.add(shard);
        await this.queryNodes({ shard, shape }, { kind: "rows", rows: [], before: 0, buckets: [] }, signal);
      }
    }
    return [...this.result.silent];
  }

  /** Runs a step concurrently with earlier ones. It receives a promise that resolves when those have finished. */
  private startStep(step: (earlier: Promise<unknown>) => Promise<void>): void {
    const earlier = this.steps.at(-1) ?? Promise.resolve();
    const finished = Promise.all([earlier, step(earlier)]);
    finished.catch(() => {/* `run` rejects with this error when it waits for any later step. */});
    this.steps.push(finished);
  }

  /**
   * Waits until the chunk after the one that has just started is due.
   * @param isSmall True if that chunk is a whole table, which is read too quickly to delay replication.
   */
  private async waitForNextChunk(isSmall: boolean, signal: AbortSignal): Promise<void> {
    const { steps, plan: { rest, members }, context: { node, clock } } = this;
    const [start, latest] = [node.now(), steps.at(-1)!];
    const window = rest > 0 ? 1 : Math.min(MAX_QUEUED_MESSAGES, Math.max(2, MAX_AWAITED_RESPONSES / members.length));
    while (steps.length >= window) await steps.shift();
    if (rest > 0) return await clock.sleep(Math.min(MAX_REST_MS, rest * (node.now() - start)), signal);
    if (isSmall) return;
    const pause = (stop: AbortSignal) => clock.sleep(CHUNK_INTERVAL_MS, AbortSignal.any([stop, signal]));
    await sleepUntilWoken(latest.then(() => {}), pause);
  }

  /** Starts the comparison of every chunk of a table. The last ones may still be running when this method returns. */
  private async compareTable(name: string, signal: AbortSignal): Promise<void> {
    const { node } = this.context;
    const scan: Scan = {
      shards: node.listShards(name),
      chunkRows: FIRST_CHUNK_ROWS,
      maxChunkRows: MAX_CHUNK_ROWS,
      steadyChunks: 0,
      differences: 0,
      isOver: false,
    };
    let next: Key | undefined;
    do {
      const after = next;
      // Resolve the table on every attempt, because it may be dropped while waiting for a lock.
      const resolved = await this.readWithRetry(() => {
        const shape = node.getShape(name);
        if (shape === undefined) return undefined;
        const { table } = node.resolveTable(shape)!;
        return { shape, table, upTo: node.findKeyAtOffset(table, { after, count: scan.chunkRows }) };
      }, signal);
      if (resolved === undefined) {
        this.recordSkipped(name, node.nodeId, "the table has parked changes or no longer exists");
        this.result.abandoned.add(name);
        return;
      }
      const { shape, table, upTo } = resolved;
      const target = { shard: scan.shards[0]!, acceptsDigest: true, name, shape, collations: table.collations, scan };
      scan.chunkRows = Math.min(scan.maxChunkRows, scan.steadyChunks-- <= 0 ? 2 * scan.chunkRows : scan.chunkRows);
      this.startStep((earlier) => this.compareRange(target, after, upTo, earlier, signal));
      await this.waitForNextChunk(after === undefined && upTo === undefined, signal);
      next = upTo;
    } while (next !== undefined && !scan.isOver);
  }

  /** Compares a key range, in several chunks if a node cannot read it at once. */
  private async compareRange(
    target: TableShard,
    after: Key | undefined,
    upTo: Key | undefined,
    earlier: Promise<unknown>,
    signal: AbortSignal,
  ): Promise<void> {
    const { scan, name, shape } = target;
    while (!scan.isOver) {
      const chunk = await this.compareChunk(target, after, upTo, earlier, signal);
      if (scan.isOver) return;
      if (chunk === undefined) this.result.abandoned.add(name);
      const isUnrelated = scan.differences >= MAX_TABLE_DIFFERENCES && this.plan.from === undefined;
      const hasRest = chunk?.end !== undefined || !target.acceptsDigest && target.shard !== scan.shards.at(-1);
      if (hasRest && isUnrelated) this.result.unfinished.push(shape.table);
      scan.isOver = chunk === undefined || isUnrelated;
      scan.maxChunkRows = chunk?.isDigested ? MAX_DIGESTED_CHUNK_ROWS : MAX_CHUNK_ROWS;
      if (!chunk?.isCut) return;
      [after, scan.chunkRows] = [chunk.end, Math.max(1, chunk.rows)];
      if (!chunk.isDigested) scan.steadyChunks = STEADY_CHUNKS_AFTER_CUT;
    }
  }

  /** Calls `read` until it no longer fails because of a lock or a schema change. */
  private async readWithRetry<T>(read: () => T, signal: AbortSignal): Promise<T> {
    for (;;) {
      try {
        return read();
      } catch (error) {
        if (!isTransientReadError(error)) throw error;
        await this.context.clock.sleep(BUSY_RETRY_MS, signal);
      }
    }
  }

  /**
   * Compares one chunk. In the result, `end` is the last key compared, or undefined at the end of the table.
   * @param earlier Resolves when the earlier chunks have finished. Differences are examined in order.
   * @returns undefined if fewer than two nodes can compare the table, or the scan is over.
   */
  private async compareChunk(
    target: TableShard,
    after: Key | undefined,
    upTo: Key | undefined,
    earlier: Promise<unknown>,
    signal: AbortSignal,
  ): Promise<{ end: Key | undefined; rows: number; isCut: boolean; isDigested: boolean } | undefined> {
    let [end, isCut, acceptsDigest] = [upTo, false, target.acceptsDigest];
    for (;;) {
      const keys = [after, end].filter((key) => key !== undefined).map((key) => ({ key, digest: 0n }));
      const chunk = { rows: keys, before: after === undefined ? 0 : 1 };
      const sums = await this.queryNodes(target, { ...chunk, kind: "sums", buckets: [], acceptsDigest }, signal);
      if (sums.size < 2) return undefined;
      const digests = [...sums.values()].map(({ digests }) => digests);
      const equal = findEqualPart([...sums.values()]);
      if (equal !== undefined) {
        this.result.rows += equal.count;
        return {
          end: equal.isCut ? equal.rows[0]!.key : end,
          rows: equal.count,
          isCut: equal.isCut || isCut,
          isDigested: true,
        };
      }
      if (acceptsDigest && target.scan.shards.length > 1) {
        // Only the rows of the request's own shard are at the same stream position on all nodes.
        for (const shard of target.scan.shards) {
          await this.compareRange({ ...target, shard, acceptsDigest: false }, after, end, earlier, signal);
        }
        return { end, rows: 0, isCut: false, isDigested: false };
      }
      if (digests.some((list) => list !== undefined && list.length > 0)) {
        // Only the sums of the rows can tell whether the chunk differs, and where.
        acceptsDigest = false;
        continue;
      }
      const [first] = sums.values();
      const buckets = first!.sums.flatMap((_, index) =>
        allEqual([...sums.values()].map(({ sums }) => sums[index])) ? [] : [index]
      );
      let truncatedAt = findTruncationKey(sums);
      if (truncatedAt === undefined && buckets.length > 0) {
        await earlier;
        if (target.scan.isOver) return undefined;
        const listed = await this.queryNodes(target, { ...chunk, kind: "keys", buckets }, signal);
        truncatedAt = findTruncationKey(listed);
        if (truncatedAt === undefined) {
          await this.recheckRows(target, findDifferingKeys(listed, target.collations), signal);
        }
      }
      if (truncatedAt === undefined) {
        const rows = Math.max(...sums.values().map(({ count }) => count));
        this.result.rows += rows;
        return { end, rows, isCut, isDigested: false };
      }
      // A node could not read the whole chunk, so repeat the comparison with the part that it did read.
      [end, isCut] = [truncatedAt, true];
    }
  }

  /** Rechecks suspect rows and records those that differ in the same way every time. */
  private async recheckRows(target: TableShard, keys: readonly Key[], signal: AbortSignal): Promise<void> {
    let suspects: ReadonlyMap<string, CheckedRow> = new Map(
      keys.map((key) => [serializeKey(key, target.collations), { key, rows: {} }]),
    );
    const newestSeqAtStart = new Map<string, number>();
    for (let check = 0; suspects.size > 0; check++) {
      if (check > 0) await this.context.clock.sleep(RECHECK_DELAY_MS, signal);
      const nodesWithOldPending = new Set<string>();
      const candidates = [...suspects];
      const differing = new Map<string, CheckedRow>();
      for (let from = 0; from < candidates.length; from += MAX_KEYS_PER_MESSAGE) {
        const batch = candidates.slice(from, from + MAX_KEYS_PER_MESSAGE);
        const rows = batch.map(([, { key }]) => ({ key, digest: 0n }));
        const responses = await this.queryNodes(target, { kind: "rows", rows, before: 0, buckets: [] }, signal);
        for (const [node, { owed: [oldest, last] }] of responses) {
          if (check === 0) newestSeqAtStart.set(node, last);
          if (oldest > 0 && oldest <= newestSeqAtStart.get(node)!) nodesWithOldPending.add(node);
        }
        for (const [index, [name, checked]] of batch.entries()) {
          const states = findRowDifference(responses, index, check === 0 ? undefined : checked.rows);
          if (states !== undefined) differing.set(name, { key: checked.key, rows: states });
        }
      }
      suspects = differing;
      const mayBeDisplaced = ({ rows }: CheckedRow) =>
        [...nodesWithOldPending].some((node) => rows[node] === ROW_MISSING);
      const isConfirmed = check + 1 >= MIN_ROW_CHECKS && !suspects.values().some(mayBeDisplaced);
      if (isConfirmed || check + 1 >= MAX_ROW_CHECKS) {
        return this.recordDifferences(target, [...suspects.values()].filter((row) => !mayBeDisplaced(row)));
      }
    }
  }

  /** Adds confirmed differences to the result. When repairing, also instructs the `from` node to republish the rows. */
  private recordDifferences(
    { shard, shape, scan }: TableShard,
    rows: readonly CheckedRow[],
  ): void {
    const { result, plan: { from }, context: { exchange } } = this;
    const columns = shape.key.map((column) => shape.columns[column]!);
    result.differences += rows.length;
    scan.differences += rows.length;
    for (const { key, rows: states } of rows) {
      result.tableDifferences.set(fold(shape.table), result.tableDifferences.get(fold(shape.table))! + 1);
      this.outliers.add(findOutlier(states));
      if (result.differing.length >= MAX_REPORTED_ROWS) continue;
      result.differing.push({ table: shape.table, key: columns.map((column, i) => [column, key[i]!]), rows: states });
    }
    if (from === undefined || rows.length === 0) return;
    const repairable = rows.filter(({ rows }) => rows[from] !== undefined);
    result.published += repairable.length;
    for (let index = 0; index < repairable.length; index += MAX_KEYS_PER_MESSAGE) {
      const batch = repairable.slice(index, index + MAX_KEYS_PER_MESSAGE);
      const states = batch.map(({ rows }) => rows[from]!);
      exchange.queueCommand(shard, {
        kind: "publish",
        node: from,
        shape,
        rows: batch.map(({ key }) => ({ key, digest: 0n })),
        states,
      });
    }
  }

  /**
   * Reports the node that differs if all other nodes agree. Nothing is repaired, because uncaptured writes on that node
   * cannot be distinguished from disk corruption.
   */
  private async reportOutlier(table: string, signal: AbortSignal): Promise<void> {
    const { outliers, result, plan, context: { node } } = this;
    const [outlier] = outliers;
    const shape = await this.readWithRetry(() => node.getShape(table), signal);
    const isConclusive = outliers.size === 1 && outlier !== undefined && result.silent.size === 0 &&
      shape !== undefined;
    if (!isConclusive || plan.from !== undefined || result.unfinished.includes(shape.table)) return;
    result.settled.push({ table: shape.table, node: outlier });
  }

  /**
   * Sends a request and returns the usable responses. Records the nodes that did not respond or cannot compare the
   * table.
   */
  private async queryNodes(
    { shard, shape }: Pick<TableShard, "shard" | "shape">,
    request: Omit<Parameters<ChunkExchange["sendRequest"]>[1], "shape">,
    signal: AbortSignal,
  ): Promise<ReadonlyMap<string, ChunkResponse>> {
    const { result, plan, context: { exchange } } = this;
    const members = plan.members.filter((member) => !result.silent.has(member));
    const responses = await exchange.sendRequest(shard, { ...request, shape }, { ...plan, members }, signal);
    for (const member of members) if (!responses.has(member)) result.silent.add(member);
    const usable = new Map(responses);
    for (const [node, { cannot, hasFailed }] of responses) {
      if (cannot === null) continue;
      this.recordSkipped(shape.table, node, cannot);
      if (hasFailed || cannot === DAMAGE_REASON) result.hasFailedRead = true;
      usable.delete(node);
    }
    return usable;
  }

  private recordSkipped(table: string, node: string, reason: string): void {
    this.result.skipped.set(`${table}\n${node}`, { table, node, reason });
  }
}

/**
 * Returns each node's state of a row if the states differ, ignoring nodes on which the row is pending.
 * @param previous The result of the previous check. Nodes absent from it are ignored, and any changed state discards
 * the difference.
 */
function findRowDifference(
  responses: ReadonlyMap<string, ChunkResponse>,
  index: number,
  previous: CheckedRow["rows"] | undefined,
): CheckedRow["rows"] | undefined {
  const reported = [...responses].map(([node, { states }]) => [node, states[index]!] as const)
    .filter(([node, state]) => state !== ROW_PENDING && (previous === undefined || previous[node] !== undefined));
  const isUnchanged = previous === undefined || reported.every(([node, state]) => state === previous[node]);
  return !isUnchanged || allEqual(reported.map(([, state]) => state))
    ? undefined
    : Object.fromEntries(reported.toSorted());
}

function allEqual(values: readonly unknown[]): boolean {
  return values.every((value) => value === values[0]);
}

/** Returns the response that covers the least of a chunk, if the digests prove that all nodes agree on that part. */
function findEqualPart(responses: readonly ChunkResponse[]): ChunkResponse | undefined {
  const shortest = responses.filter(({ isCut }) => isCut).toSorted((a, b) => a.count - b.count)[0];
  const index = shortest === undefined ? -1 : (shortest.digests?.length ?? 0) - 1;
  const digests = responses.map(({ digests }) => digests?.at(index));
  return digests[0] !== undefined && allEqual(digests) ? shortest ?? responses[0] : undefined;
}

/** Returns the last key of the truncated response with the fewest rows, or undefined if no response was truncated. */
function findTruncationKey(responses: ReadonlyMap<string, ChunkResponse>): Key | undefined {
  const shortest = [...responses.values()].filter(({ isCut }) => isCut).toSorted((a, b) => a.count - b.count)[0];
  return shortest?.rows.at(-1)?.key;
}

/** Returns the keys that are missing from some responses or have different digests. */
function findDifferingKeys(responses: ReadonlyMap<string, ChunkResponse>, collations: readonly string[]): Key[] {
  const seen = new Map<
    string,
    { readonly key: Key; readonly digest: bigint; occurrences: number; allEqual: boolean }
  >();
  for (const { rows } of responses.values()) {
    for (const { key, digest } of rows satisfies readonly KeyDigest[]) {
      const name = serializeKey(key, collations);
      const entry = seen.get(name);
      if (entry === undefined) seen.set(name, { key, digest, occurrences: 1, allEqual: true });
      else [entry.occurrences, entry.allEqual] = [entry.occurrences + 1, entry.allEqual && entry.digest === digest];
    }
  }
  return [...seen.values()].filter(({ occurrences, allEqual }) => occurrences < responses.size || !allEqual).map((
    { key },
  ) => key);
}

/**
 * Returns the node whose row differs while at least two other nodes all agree. A node that lacks the row does not
 * count.
 */
function findOutlier(rows: Readonly<Record<string, string>>): string | undefined {
  const nodes = Object.keys(rows);
  const outlier = nodes.find((node) => {
    const others = nodes.filter((other) => other !== node).map((other) => rows[other]);
    return others.length > 1 && allEqual(others) && others[0] !== rows[node];
  });
  return outlier === undefined || rows[outlier] === ROW_MISSING ? undefined : outlier;
}
