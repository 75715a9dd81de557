/** Compares all tables with those of the other nodes, piece by piece, and finds the rows in which they differ. */
import type { Clock } from "../../core/runtime_interface.ts";
import { sqliteProblem } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { untilAborted } from "../../core/async.ts";
import type { SqlValue, TableShape } from "../../wire/change.ts";
import { MISSING, PENDING, type PieceAnswer, type RowKey } from "../../wire/verify_codec.ts";
import { rowName } from "../../wire/row_key.ts";
import type { Pieces } from "./chunk_exchange.ts";
import { SchemaChangedError, type Surroundings } from "./context.ts";

/** Rows of a piece at first, and at most; a piece that takes long to read has fewer */
const FIRST_ROWS = 200;
const MOST_ROWS = 2_000;
/** Rows that are looked at again one by one, in one message */
const NAMED_ROWS = 100;
/** Rows that differ are looked at so often, with a pause in between, ms: what is on its way by halves is no difference */
const LOOKS = 3;
/** … or more often, while rows that are missing may have been displaced by what is pending there */
const MOST_LOOKS = 10;
const LOOK_AGAIN_MS = 400;
/** A read that a lock, or a change of the schema, is in the way of is tried again after this, ms */
const BUSY_MS = 50;
/** After so many in a table it is not compared any further: it is another table there, or an old one */
const MOST_DIFFERENCES = 1_000;
/** So many are named */
const MOST_NAMED = 1_000;

type Key = readonly SqlValue[];

export interface VerificationPlan {
  /** the nodes that run, this one among them */
  readonly members: readonly string[];
  /** the others, which are not waited for */
  readonly absent?: readonly string[] | undefined;
  /** all that are captured when left out */
  readonly table?: string | undefined;
  /** the rows of this node go to all where they differ; nobody's when left out */
  readonly from?: string | undefined;
  /** so many times as long as it takes to compare a piece nothing is compared after it */
  readonly rest: number;
}

/** A row in which nodes differ. */
export interface Difference {
  readonly table: string;
  /** by the names of the key's columns */
  readonly key: readonly (readonly [column: string, value: SqlValue])[];
  /** by node, a digest of its row, or "missing" */
  readonly rows: Readonly<Record<string, string>>;
}

/** What was found so far. */
export interface Verified {
  table: string | undefined;
  tablesDone: number;
  rows: number;
  /** how many rows differ */
  differences: number;
  /** the first of them */
  readonly differing: Difference[];
  /** tables that were not compared to their end: too many rows differ */
  readonly unfinished: string[];
  /** Folded names of tables whose comparison stopped because fewer than two nodes could take part. */
  readonly abandoned: Set<string>;
  /** rows that were published by the node that decides */
  published: number;
  /** nodes that have not answered */
  readonly silent: Set<string>;
  /** by table and node, why it was not compared there */
  readonly skipped: Map<string, { readonly table: string; readonly node: string; readonly reason: string }>;
  /** tables in which one node alone has other rows */
  readonly settled: { readonly table: string; readonly node: string }[];
}

interface Around {
  readonly node: Surroundings;
  readonly pieces: Pieces;
  readonly clock: Clock;
}

/** A table on one of its shards, as this node has it. */
interface Place {
  readonly shard: number;
  readonly name: string;
  readonly shape: TableShape;
  readonly collations: readonly string[];
}

/** A row, and by node what was said of it. */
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

  /** nodes whose row is unlike those of all others, in the present table; undefined for a row of which there is none */
  private odd = new Set<string | undefined>();

  constructor(private readonly around: Around, private readonly plan: VerificationPlan) {
    for (const node of plan.absent ?? []) this.found.silent.add(node);
  }

  /** Resolves once all is compared; rejects when the signal is aborted. */
  async run(signal: AbortSignal): Promise<Verified> {
    const { found, plan, around: { node } } = this;
    const tables = node.tables().filter((table) => plan.table === undefined || table === fold(plan.table));
    if (tables.length === 0 && plan.table !== undefined) throw new Error(`no table ${plan.table} is replicated here`);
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
      // at one moment: the table may be dropped while a lock is waited for
      const known = await this.reading(() => {
        const shape = node.shapeOf(name);
        if (shape === undefined) return undefined;
        const { table } = node.tableOf(shape)!;
        return { shape, table, upTo: node.keyBehind(table, { after, count }) };
      }, signal);
      if (known === undefined) {
        this.skip(name, node.nodeId, "changes of the table wait here, or it is gone");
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

  /** Reads once no lock is in its way. */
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

  /** @returns the last key that was compared, undefined at the table's end; nothing where no other node can compare it */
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
      // a node has more rows there than it can read at once: all compare what it has read
      [end, isCut] = [cut, true];
    }
  }

  /** Rows that differ each time, and always in the same way, are different. */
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
   * Where all but one have the same rows, that one is named. It has written without triggers, or its disk has lost a bit: nobody
   * can tell from here, so nothing is written.
   */
  private async settle(table: string, signal: AbortSignal): Promise<void> {
    const { odd, found, plan, around: { node } } = this;
    const [writer] = odd;
    const shape = await this.reading(() => node.shapeOf(table), signal);
    const isKnown = odd.size === 1 && writer !== undefined && found.silent.size === 0 && shape !== undefined;
    if (!isKnown || plan.from !== undefined || found.unfinished.includes(shape.table)) return;
    found.settled.push({ table: shape.table, node: writer });
  }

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
 * What nodes say of a row, if it is not the same; nothing is said by those on which something is pending about it.
 * @param before what they said the last time: who was silent then does not count now, and nobody may say anything else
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

/** Up to where all nodes could read a piece, as the one says that read the fewest rows; undefined if all read all of it. */
function cutOf(answers: ReadonlyMap<string, PieceAnswer>): Key | undefined {
  const cut = [...answers.values()].filter(({ isCut }) => isCut).toSorted((a, b) => a.count - b.count)[0];
  return cut?.rows.at(-1)?.key;
}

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

/** The node whose row differs from that of all others, which are two at least and alike; none if it lacks the row. */
function oddOne(rows: Readonly<Record<string, string>>): string | undefined {
  const nodes = Object.keys(rows);
  const odd = nodes.find((node) => {
    const others = nodes.filter((other) => other !== node).map((other) => rows[other]);
    return others.length > 1 && isSame(others) && others[0] !== rows[node];
  });
  return odd === undefined || rows[odd] === MISSING ? undefined : odd;
}
