/** Runs a verification: compares tables across nodes chunk by chunk and reports the rows that differ. */
import type { Clock } from "../../core/runtime_interface.ts";
import { sqliteProblem } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { untilAborted } from "../../core/async.ts";
import type { SqlValue, TableShape } from "../../wire/change.ts";
import { MISSING, PENDING, type PieceAnswer, type RowKey } from "../../wire/verify_codec.ts";
import { rowName } from "../../wire/row_key.ts";
import type { Pieces } from "./chunk_exchange.ts";
import { SchemaChangedError, type Surroundings } from "./context.ts";

/** The initial and maximum chunk size. A chunk shrinks if a node cannot read it in time. */
const FIRST_ROWS = 200;
const MOST_ROWS = 2_000;
/** The maximum number of keys in one row check or publish command. */
const NAMED_ROWS = 100;
/** A differing row is checked this many times, so that a partially replicated change is not reported. */
const LOOKS = 3;
/** Checks continue up to this limit while a missing row may have been displaced by a pending entry. */
const MOST_LOOKS = 10;
const LOOK_AGAIN_MS = 400;
/** The delay before retrying a read that failed because of a lock or a schema change. */
const BUSY_MS = 50;
/**
 * Unless it is being repaired, a table is abandoned after this many differences. It is probably unrelated or outdated.
 */
const MOST_DIFFERENCES = 1_000;
/** The maximum number of differing rows that the result lists. */
const MOST_NAMED = 1_000;

type Key = readonly SqlValue[];

export interface VerificationPlan {
  /** The IDs of the running nodes, including this node. */
  readonly members: readonly string[];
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
export interface Difference {
  readonly table: string;
  /** The primary key, as pairs of column name and value. */
  readonly key: readonly (readonly [column: string, value: SqlValue])[];
  /** Maps each node ID to the digest of its row, or to "missing". */
  readonly rows: Readonly<Record<string, string>>;
}

/** The result of a verification, which is updated as it runs. */
export interface Verified {
  /** The table that is being compared. */
  table: string | undefined;
  tablesDone: number;
  rows: number;
  /** The total number of differing rows. */
  differences: number;
  /** The first differing rows, up to MAX_REPORTED_ROWS. */
  readonly differing: Difference[];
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
  /** Tables in which a single node differs from all other nodes. Despite the name, they have not been repaired. */
  readonly settled: { readonly table: string; readonly node: string }[];
}

interface Around {
  readonly node: Surroundings;
  readonly pieces: Pieces;
  readonly clock: Clock;
}

/** A local table and the shard on which it is being compared. */
interface Place {
  readonly shard: number;
  readonly name: string;
  readonly shape: TableShape;
  readonly collations: readonly string[];
}

/** A row and the state that each node reported for it. */
interface Looked {
  readonly key: Key;
  readonly rows: Readonly<Record<string, string>>;
}

export class Verification {
  readonly found: Verified = {
    table: undefined,
    tablesDone: 0,
    rows: 0,
    differences: 0,
    differing: [],
    unfinished: [],
    abandoned: new Set(),
    published: 0,
    silent: new Set(),
    skipped: new Map(),
    settled: [],
  };

  /** The outlier node of each differing row in the current table. Contains undefined if some row has no outlier. */
  private odd = new Set<string | undefined>();

  constructor(private readonly around: Around, private readonly plan: VerificationPlan) {
    for (const node of plan.absent ?? []) this.found.silent.add(node);
  }

  /** Compares the planned tables and resolves with the result. Rejects if the signal is aborted. */
  async run(signal: AbortSignal): Promise<Verified> {
    const { found, plan, around: { node } } = this;
    const tables = node.tables().filter((table) => plan.table === undefined || table === fold(plan.table));
    if (tables.length === 0 && plan.table !== undefined) {
      throw new Error(`table ${plan.table} is not replicated on this node`);
    }
    for (const table of tables) {
      found.table = table;
      this.odd = new Set();
      for (const shard of node.shardsOf(table)) await this.compareTable(table, shard, signal);
      await this.settle(table, signal);
      if (!found.abandoned.has(table)) found.tablesDone++;
    }
    found.table = undefined;
    return found;
  }

  private async compareTable(name: string, shard: number, signal: AbortSignal): Promise<void> {
    const { node, clock } = this.around;
    let after: Key | undefined;
    let count = FIRST_ROWS;
    const most = this.found.differences + MOST_DIFFERENCES;
    for (;;) {
      const start = node.now();
      // Resolve the table on every attempt, because it may be dropped while waiting for a lock.
      const known = await this.reading(() => {
        const shape = node.shapeOf(name);
        if (shape === undefined) return undefined;
        const { table } = node.tableOf(shape)!;
        return { shape, table, upTo: node.keyBehind(table, { after, count }) };
      }, signal);
      if (known === undefined) {
        this.skip(name, node.nodeId, "the table has parked changes or no longer exists");
        this.found.abandoned.add(name);
        return;
      }
      const { shape, table, upTo } = known;
      const place = { shard, name, shape, collations: table.collations };
      const piece = await this.comparePiece(place, after, upTo, signal);
      if (piece === undefined) this.found.abandoned.add(name);
      if (piece === undefined || piece.end === undefined) return;
      if (this.found.differences >= most && this.plan.from === undefined) {
        this.found.unfinished.push(shape.table);
        return;
      }
      after = piece.end;
      count = Math.min(MOST_ROWS, piece.isCut ? Math.max(1, piece.rows) : 2 * count);
      await clock.sleep(this.plan.rest * (node.now() - start), signal);
    }
  }

  /** Calls `read` until it no longer fails because of a lock, a schema change or another transient error. */
  private async reading<T>(read: () => T, signal: AbortSignal): Promise<T> {
    for (;;) {
      try {
        return read();
      } catch (error) {
        if (!(error instanceof SchemaChangedError) && sqliteProblem(error) === "other") throw error;
        await this.around.clock.sleep(BUSY_MS, signal);
      }
    }
  }

  /**
   * Compares one chunk. In the result, `end` is the last key compared, or undefined at the end of the table.
   * @returns undefined if fewer than two nodes can compare the table.
   */
  private async comparePiece(
    place: Place,
    after: Key | undefined,
    upTo: Key | undefined,
    signal: AbortSignal,
  ): Promise<{ end: Key | undefined; rows: number; isCut: boolean } | undefined> {
    let [end, isCut] = [upTo, false];
    for (;;) {
      const keys = [after, end].filter((key) => key !== undefined).map((key) => ({ key, digest: 0n }));
      const piece = { rows: keys, before: after === undefined ? 0 : 1 };
      const sums = await this.ask(place, { ...piece, kind: "sums", buckets: [] }, signal);
      if (sums.size < 2) return undefined;
      const [first] = sums.values();
      const buckets = first!.sums.flatMap((_, at) =>
        isSame([...sums.values()].map(({ sums }) => sums[at])) ? [] : [at]
      );
      let cut = cutOf(sums);
      if (cut === undefined && buckets.length > 0) {
        const listed = await this.ask(place, { ...piece, kind: "keys", buckets }, signal);
        cut = cutOf(listed);
        if (cut === undefined) await this.lookAgain(place, differingIn(listed, place.collations), signal);
      }
      if (cut === undefined) {
        const rows = Math.max(...sums.values().map(({ count }) => count));
        this.found.rows += rows;
        return { end, rows, isCut };
      }
      // A node could not read the whole chunk, so repeat the comparison with the part that it did read.
      [end, isCut] = [cut, true];
    }
  }

  /** Rechecks suspect rows and records those that differ in the same way every time. */
  private async lookAgain(place: Place, keys: readonly Key[], signal: AbortSignal): Promise<void> {
    let left: ReadonlyMap<string, Looked> = new Map(
      keys.map((key) => [rowName(key, place.collations), { key, rows: {} }]),
    );
    const newest = new Map<string, number>();
    for (let look = 0; left.size > 0; look++) {
      if (look > 0) await this.around.clock.sleep(LOOK_AGAIN_MS, signal);
      const owing = new Set<string>();
      const before = [...left];
      const differing = new Map<string, Looked>();
      for (let from = 0; from < before.length; from += NAMED_ROWS) {
        const some = before.slice(from, from + NAMED_ROWS);
        const rows = some.map(([, { key }]) => ({ key, digest: 0n }));
        const answers = await this.ask(place, { kind: "rows", rows, before: 0, buckets: [] }, signal);
        for (const [node, { owed: [oldest, last] }] of answers) {
          if (look === 0) newest.set(node, last);
          if (oldest > 0 && oldest <= newest.get(node)!) owing.add(node);
        }
        for (const [at, [name, known]] of some.entries()) {
          const found = differenceIn(answers, at, look === 0 ? undefined : known.rows);
          if (found !== undefined) differing.set(name, { key: known.key, rows: found });
        }
      }
      left = differing;
      const isDisplaced = ({ rows }: Looked) => [...owing].some((node) => rows[node] === MISSING);
      const isSure = look + 1 >= LOOKS && !left.values().some(isDisplaced);
      if (isSure || look + 1 >= MOST_LOOKS) {
        return this.differ(place, [...left.values()].filter((row) => !isDisplaced(row)));
      }
    }
  }

  /** Adds confirmed differences to the result. When repairing, also instructs the `from` node to republish the rows. */
  private differ(
    { shard, shape }: Place,
    rows: readonly Looked[],
  ): void {
    const { found, plan: { from }, around: { pieces } } = this;
    const columns = shape.key.map((column) => shape.columns[column]!);
    found.differences += rows.length;
    for (const { key, rows: states } of rows) {
      this.odd.add(oddOne(states));
      if (found.differing.length >= MOST_NAMED) continue;
      found.differing.push({ table: shape.table, key: columns.map((column, i) => [column, key[i]!]), rows: states });
    }
    if (from === undefined || rows.length === 0) return;
    const decided = rows.filter(({ rows }) => rows[from] !== undefined);
    found.published += decided.length;
    for (let at = 0; at < decided.length; at += NAMED_ROWS) {
      const some = decided.slice(at, at + NAMED_ROWS);
      const states = some.map(({ rows }) => rows[from]!);
      pieces.order(shard, {
        kind: "publish",
        node: from,
        shape,
        rows: some.map(({ key }) => ({ key, digest: 0n })),
        states,
      });
    }
  }

  /**
   * Reports the node that differs if all other nodes agree. Nothing is repaired, because uncaptured writes on that node
   * cannot be distinguished from disk corruption.
   */
  private async settle(table: string, signal: AbortSignal): Promise<void> {
    const { odd, found, plan, around: { node } } = this;
    const [writer] = odd;
    const shape = await this.reading(() => node.shapeOf(table), signal);
    const isKnown = odd.size === 1 && writer !== undefined && found.silent.size === 0 && shape !== undefined;
    if (!isKnown || plan.from !== undefined || found.unfinished.includes(shape.table)) return;
    found.settled.push({ table: shape.table, node: writer });
  }

  /**
   * Sends a request and returns the usable responses. Records the nodes that did not respond or cannot compare the
   * table.
   */
  private async ask(
    { shard, shape }: Place,
    question: Omit<Parameters<Pieces["ask"]>[1], "shape">,
    signal: AbortSignal,
  ): Promise<ReadonlyMap<string, PieceAnswer>> {
    const { found, plan, around: { pieces } } = this;
    const members = plan.members.filter((member) => !found.silent.has(member));
    const answers = await untilAborted(pieces.ask(shard, { ...question, shape }, members), signal);
    for (const member of members) if (!answers.has(member)) found.silent.add(member);
    const able = new Map(answers);
    for (const [node, { cannot }] of answers) {
      if (cannot === null) continue;
      this.skip(shape.table, node, cannot);
      able.delete(node);
    }
    return able;
  }

  private skip(table: string, node: string, reason: string): void {
    this.found.skipped.set(`${table}\n${node}`, { table, node, reason });
  }
}

/**
 * Returns each node's state of a row if the states differ, ignoring nodes on which the row is pending.
 * @param previous The result of the previous check. Nodes absent from it are ignored, and any changed state discards
 * the difference.
 */
function differenceIn(
  answers: ReadonlyMap<string, PieceAnswer>,
  at: number,
  before: Looked["rows"] | undefined,
): Looked["rows"] | undefined {
  const said = [...answers].map(([node, { states }]) => [node, states[at]!] as const)
    .filter(([node, state]) => state !== PENDING && (before === undefined || before[node] !== undefined));
  const isAsBefore = before === undefined || said.every(([node, state]) => state === before[node]);
  return !isAsBefore || isSame(said.map(([, state]) => state)) ? undefined : Object.fromEntries(said.toSorted());
}

function isSame(values: readonly unknown[]): boolean {
  return values.every((value) => value === values[0]);
}

/** Returns the last key of the truncated response with the fewest rows, or undefined if no response was truncated. */
function cutOf(answers: ReadonlyMap<string, PieceAnswer>): Key | undefined {
  const cut = [...answers.values()].filter(({ isCut }) => isCut).toSorted((a, b) => a.count - b.count)[0];
  return cut?.rows.at(-1)?.key;
}

/** Returns the keys that are missing from some responses or have different digests. */
function differingIn(answers: ReadonlyMap<string, PieceAnswer>, collations: readonly string[]): Key[] {
  const seen = new Map<string, { readonly key: Key; readonly digest: bigint; times: number; isSame: boolean }>();
  for (const { rows } of answers.values()) {
    for (const { key, digest } of rows satisfies readonly RowKey[]) {
      const name = rowName(key, collations);
      const before = seen.get(name);
      if (before === undefined) seen.set(name, { key, digest, times: 1, isSame: true });
      else [before.times, before.isSame] = [before.times + 1, before.isSame && before.digest === digest];
    }
  }
  return [...seen.values()].filter(({ times, isSame }) => times < answers.size || !isSame).map(({ key }) => key);
}

/**
 * Returns the node whose row differs while at least two other nodes all agree. A node that lacks the row does not
 * count.
 */
function oddOne(rows: Readonly<Record<string, string>>): string | undefined {
  const nodes = Object.keys(rows);
  const odd = nodes.find((node) => {
    const others = nodes.filter((other) => other !== node).map((other) => rows[other]);
    return others.length > 1 && isSame(others) && others[0] !== rows[node];
  });
  return odd === undefined || rows[odd] === MISSING ? undefined : odd;
}
