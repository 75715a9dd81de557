/** Responds to other nodes' repair requests with the keys and digests of the rows in the buckets that differ. */
import { getRootGapId } from "../../sqlite/metadata/capture_gaps.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { type Change, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import { encodePayload, PARKED_ROW_DIGEST, type RepairResponse } from "../../wire/gap_repair_codec.ts";
import { encodeFrame } from "../../wire/frame_codec.ts";
import { computeRowDigest } from "../../wire/row_digest.ts";
import { serializeKey } from "../../wire/row_key.ts";
import type { ReceivedRequest } from "../apply/control_messages.ts";
import { BucketDigests, computeBucket, type RowProjection, STEP_ROWS } from "./bucket_digests.ts";
import type { RepairContext, RowSource, TableWithParkedRows } from "./context.ts";

/**
 * A response ends after about this many rows, or this fraction of the table if that is larger. The remainder needs
 * another request, for which both nodes scan the whole table again.
 */
const RESPONSE_ROW_LIMIT = 20_000;
const RESPONSE_TABLE_FRACTION = 1 / 8;
/** Each node delays its response by a random number of slots, so that usually only one node responds. */
const DELAY_SLOT_MS = 150;
const DELAY_SLOTS = 4;
/**
 * A clone made during a capture gap has the same uncaptured rows as its source. It responds only if all other nodes are
 * such clones, or after this many requests (six minutes). Nodes that were offline for longer may then lack rows.
 */
const CLONE_MIN_REQUESTS = 8;
/** The polling interval for a request that cannot be served yet, because the local table differs or also has a gap. */
const BLOCKED_POLL_INTERVAL_MS = 1_000;

/**
 * Builds one response in two table scans: the first sums the buckets, and the second lists the rows of those that
 * differ.
 */
class ResponseBuilder {
  private readonly digests: BucketDigests;
  private readonly projection: RowProjection;
  private reader: RowSource;
  private buckets: readonly number[] | undefined;
  private endBucket = 0;
  private readonly rows: Change[] = [];
  /** The newest change log entry when the scans ended, or undefined until then. */
  private endSeq: number | undefined;
  /** The keys of the rows that have a parked upsert on this node. */
  private readonly parkedUpsertKeys: readonly (readonly SqlValue[])[];

  constructor(
    private readonly received: ReceivedRequest,
    private readonly node: RepairContext,
    { table, columns, parkedRows }: TableWithParkedRows,
    private readonly isAuthoritative: boolean,
  ) {
    const { shape } = received.header;
    const { shard } = received.request;
    const isInShard = (key: readonly SqlValue[]) => node.getShard(table.name, key) === shard;
    this.parkedUpsertKeys = [...parkedRows.values()].flatMap(({ key, isDeleted }) =>
      isDeleted || !isInShard(key) ? [] : [key]
    );
    this.reader = node.openReader(table);
    this.projection = {
      extractKey: (row) => shape.key.map((column) => row[columns[column]!]!),
      extractValues: (row) => columns.map((column) => row[column]!),
      collations: table.collations,
      includesKey: (key) =>
        isInShard(key) && (parkedRows.size === 0 || !parkedRows.has(serializeKey(key, table.collations))),
    };
    this.digests = new BucketDigests(this.reader, this.projection);
  }

  step(): "more" | "done" | "waiting" {
    const { request, header } = this.received;
    if (this.buckets === undefined) {
      if (!this.digests.step()) return "more";
      // This can fail on a lock, so it precedes the changes of state.
      this.reader = this.node.openReader(this.reader.table);
      for (const key of this.parkedUpsertKeys) this.digests.add(key, PARKED_ROW_DIGEST);
      this.digests.foldTo(header.buckets);
      this.selectBuckets();
      return "more";
    }
    if (this.endSeq === undefined) {
      if (this.buckets.length > 0 && !this.collectRows(new Set(this.buckets))) return "more";
      this.endSeq = this.node.newestSeq(request.table);
      this.collectParkedRows(new Set(this.buckets));
    }
    // Writes made during the scans must precede the response in the stream.
    if (!this.node.hasSent(request.shard, request.table, this.endSeq)) return "waiting";
    const responseHeader: RepairResponse = {
      id: header.id,
      buckets: this.buckets,
      until: this.endBucket,
      // A replica never publishes its uncaptured rows, so the requester must not wait for them.
      isSure: this.isAuthoritative || this.node.isReadOnly,
    };
    const frame = encodeFrame([{ ...header.shape, changes: this.rows }]);
    this.node.send(request.shard, {
      kind: "answer",
      frame: encodePayload(responseHeader, frame),
      base: request.sequence,
    });
    return "done";
  }

  /** Selects the buckets whose sums differ from the request's, up to the response size limit. */
  private selectBuckets(): void {
    const { from, buckets } = this.received.header;
    const maxRows = Math.max(RESPONSE_ROW_LIMIT, RESPONSE_TABLE_FRACTION * this.digests.count);
    const differing: number[] = [];
    let [rows, bucket] = [0, from];
    for (; bucket < buckets && rows < maxRows; bucket++) {
      if (this.digests.sums[bucket] === this.received.digests[bucket - from]) continue;
      differing.push(bucket);
      rows += this.digests.rows[bucket]!;
    }
    [this.buckets, this.endBucket] = [differing, bucket];
  }

  /** Collects the next rows of the selected buckets. Returns true at the end of the table. */
  private collectRows(wanted: ReadonlySet<number>): boolean {
    const { extractKey, extractValues, collations, includesKey } = this.projection;
    const rows = this.reader.next(STEP_ROWS);
    for (const row of rows) {
      const key = extractKey(row);
      if (!wanted.has(computeBucket(key, collations, this.received.header.buckets)) || !includesKey(key)) continue;
      this.rows.push({ op: OP_DELETE, seq: 0, stamp: computeRowDigest(extractValues(row)), values: key });
    }
    return rows.length === 0;
  }

  private collectParkedRows(wanted: ReadonlySet<number>): void {
    const { collations } = this.projection;
    for (const key of this.parkedUpsertKeys) {
      if (!wanted.has(computeBucket(key, collations, this.received.header.buckets))) continue;
      this.rows.push({ op: OP_DELETE, seq: 0, stamp: PARKED_ROW_DIGEST, values: key });
    }
  }
}

/** Tracks other nodes' repair requests and responds to one at a time. */
export class GapResponder {
  private readonly received = new Map<string, ReceivedRequest & { readonly after: number }>();
  /** Counts each peer's requests for a gap, which this node may share, keyed by shard and original gap ID. */
  private readonly sharedGapRequests = new Map<string, Map<string, number>>();
  /** The earliest time to search for a request that can be served. */
  private nextCheckAt = 0;
  private active: { readonly id: string; readonly shard: number; readonly answer: ResponseBuilder } | undefined;

  constructor(private readonly node: RepairContext, private readonly random: () => number) {}

  /** Discards the response in progress, for example after a schema change. */
  restart(): void {
    this.active = undefined;
    this.nextCheckAt = 0;
  }

  handleRequest(received: ReceivedRequest): void {
    if (received.request.origin === this.node.nodeId) return;
    const after = this.node.now() + DELAY_SLOT_MS * Math.floor(this.random() * DELAY_SLOTS);
    this.received.set(received.header.id, { ...received, after });
    this.nextCheckAt = Math.min(this.nextCheckAt, after);
    const { request: { shard, origin }, header } = received;
    const gapKey = `${shard} ${getRootGapId(header.gap)}`;
    const requestCounts = this.sharedGapRequests.get(gapKey) ?? new Map<string, number>();
    this.sharedGapRequests.set(gapKey, requestCounts.set(origin, (requestCounts.get(origin) ?? 0) + 1));
  }

  /** Drops a request to which any node has responded. */
  dropRequest(id: string): void {
    this.received.delete(id);
    if (this.active?.id === id) this.active = undefined;
  }

  /** Performs one unit of work. Returns the time until the next call is due, in milliseconds. */
  step(now: number): number {
    // A newer request from the same node may have replaced this one.
    if (this.active && this.node.findRequest(this.active.shard, this.active.id) === undefined) this.restart();
    if (this.active === undefined) {
      if (now < this.nextCheckAt) return this.nextCheckAt - now;
      this.active = this.startNextResponse(now);
    }
    if (this.active === undefined) {
      const delays = [...this.received.values()].map(({ after }) =>
        after > now ? after - now : BLOCKED_POLL_INTERVAL_MS
      );
      this.nextCheckAt = now + Math.min(Infinity, ...delays);
      return this.nextCheckAt - now;
    }
    const step = this.active.answer.step();
    if (step === "done") this.dropRequest(this.active.id);
    return step === "waiting" ? DELAY_SLOT_MS : 0;
  }

  /**
   * Decides whether this node may respond despite its own gap. If the gaps have the same origin, one database is a
   * clone of the other, and the limits described at CLONE_MIN_REQUESTS apply.
   */
  private mayRespondDespiteGap({ request: { shard, origin }, header }: ReceivedRequest, localGapId: string): boolean {
    const gap = getRootGapId(header.gap);
    if (gap !== getRootGapId(localGapId)) return true;
    const requestCounts = this.sharedGapRequests.get(`${shard} ${gap}`);
    return (requestCounts?.get(origin) ?? 0) >= CLONE_MIN_REQUESTS ||
      this.node.listPeers(shard).every((other) => requestCounts?.has(other));
  }

  /** Starts a response to the first request that is due and that this node can serve. */
  private startNextResponse(now: number): GapResponder["active"] {
    for (const [id, received] of this.received) {
      const { header } = received;
      // Reload the request, because its table may have been renamed.
      const request = this.node.findRequest(received.request.shard, id);
      if (request === undefined) this.received.delete(id);
      if (request === undefined || now < received.after) continue;
      const resolved = this.node.resolveTableWithParkedRows(header.shape);
      // If this node has already renamed the table, the requester lacks the changes made under the new name. Its rows
      // would overwrite newer ones, so wait for it to rename the table too.
      if (resolved === undefined || fold(resolved.table.name) !== fold(header.shape.table)) continue;
      // A node with its own gap cannot tell which of its rows came from the stream.
      const localGap = this.node.listGaps().find((gap) => gap.table === request.table && gap.shard === request.shard);
      const isAuthoritative = localGap === undefined;
      // With UNIQUE constraints, the outcome for parked rows is unknown: they may displace other rows, or a rebuild may
      // have corrected them.
      const allowsNonAuthoritative = header.isForAll &&
        (resolved.parkedRows.size === 0 || resolved.table.uniques.length === 0);
      if (isAuthoritative || allowsNonAuthoritative && this.mayRespondDespiteGap(received, localGap.id)) {
        return {
          id,
          shard: request.shard,
          answer: new ResponseBuilder({ ...received, request }, this.node, resolved, isAuthoritative),
        };
      }
    }
    return undefined;
  }
}
