/**
 * Implements `node.changes()`, the feed of changes received from other nodes. The entries are stored by
 * sqlite/writer/change_feed_table.ts.
 */
import { EXIT, MarmotError } from "../core/errors.ts";
import type { NodePlace } from "../state/data_directory.ts";
import { retryDatabase } from "../sqlite/driver/retry.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { Arrivals, ArrivedRow } from "../sqlite/writer/change_feed_table.ts";
import { Alarm, sleepUnless } from "../core/async.ts";
import { SqlText, type SqlValue } from "../wire/change.ts";

/** A feed ID starts with this many digits of the node ID, because entry numbers are only meaningful on one node. */
const NODE_DIGITS = 8;
/** The feed is polled as well as watched, because the node may have reopened a replaced database file. */
const LOOK_MS = 1_000;
/** A reader that is catching up yields to the event loop after this long. */
const TURN_MS = 5;
const NOT_KEPT = "the change feed no longer contains all later changes";

/** A column value. An INTEGER is a number if that is exact, and a bigint otherwise. A BLOB is a Uint8Array. */
export type ColumnValue = null | number | bigint | string | Uint8Array;

/** A row that another node inserted, updated or deleted. */
export interface ArrivedChange {
  readonly table: string;
  /** The primary key by column name. Null if more than 100,000 rows changed at once; reread the table in that case. */
  readonly key: Readonly<Record<string, ColumnValue>> | null;
  /** The current row by column name, which may be newer than this change. Null if the row has been deleted. */
  readonly row: Readonly<Record<string, ColumnValue>> | null;
}

/** Changes that became visible on this node together: one or more complete transactions from another node. */
export interface ArrivedTransaction {
  /** Pass this ID as `since` to resume after this transaction. */
  readonly id: string;
  readonly changes: readonly ArrivedChange[];
}

export interface ChangesOptions {
  /** The `id` of the last processed transaction. By default, the feed starts with the next transaction to arrive. */
  readonly since?: string | undefined;
  /** The tables to include. Defaults to all replicated tables. */
  readonly tables?: readonly string[] | undefined;
  /** If set, an empty transaction with the latest `id` is sent at the start and whenever the feed is idle this long. */
  readonly heartbeatMs?: number | undefined;
  /** Ends the feed when aborted. The feed also ends when the node stops. */
  readonly signal?: AbortSignal | undefined;
}

export interface ArrivalSource {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  /** Returns the current replication loop, which changes when the database is reopened. */
  readonly replication: () => {
    readonly nodeId: string;
    readonly engine: { readonly arrivals: Arrivals };
    /** Runs `action`, which makes one transaction. Throws BusyError if the application has a transaction open. */
    between<T>(action: () => T): T;
  };
}

/** Opens the change feed. The starting point is determined by this call, not by the first iteration. */
export function arrivedChanges(source: ArrivalSource, options: ChangesOptions = {}): AsyncIterable<ArrivedTransaction> {
  const begin = begun(source, options);
  begin.catch(() => {/* the iterator rethrows it */});
  return follow(source, options, begin);
}

/** Enables recording, validates the options, and returns the entry number after which the feed starts. */
async function begun(source: ArrivalSource, { since, tables }: ChangesOptions): Promise<number> {
  const newest = await possible(source, (arrivals) => {
    return arrivals.isKept() ? arrivals.keep() : source.replication().between(() => arrivals.keep());
  });
  const unknown = tables?.find((table) => !source.replication().engine.arrivals.has(table));
  if (unknown !== undefined) {
    throw new MarmotError(
      `Cannot stream changes for ${JSON.stringify(unknown)}: the table does not exist or is not replicated. ` +
        "Run `marmot status` to list excluded tables.",
      EXIT.usage,
    );
  }
  if (since === undefined) return newest;
  const [, node, id] = /^([0-9a-f]{8})-(\d{1,16})$/.exec(since) ?? [];
  if (id === undefined) {
    throw new MarmotError(
      `Cannot resume from ${
        JSON.stringify(since.slice(0, 60))
      }: it is not a valid transaction ID. Use an ID from the feed, such as 3fa94c21-1766168694123456.`,
      EXIT.usage,
    );
  }
  if (node !== nodeOf(source)) throw gone(since, "the ID belongs to another node");
  if (!await possible(source, (arrivals) => arrivals.isWholeSince(Number(id)))) throw gone(since, NOT_KEPT);
  return Number(id);
}

function nodeOf({ replication }: ArrivalSource): string {
  return replication().nodeId.slice(0, NODE_DIGITS);
}

/** Runs an operation on the feed table, retrying while the database is locked. */
function possible<T>(
  { place, runtime, signal, replication }: ArrivalSource,
  ask: (arrivals: Arrivals) => T,
): Promise<T> {
  return retryDatabase(() => ask(replication().engine.arrivals), place.dbPath, runtime, signal);
}

async function* follow(
  source: ArrivalSource,
  { tables, heartbeatMs = Infinity, signal }: ChangesOptions,
  begin: Promise<number>,
): AsyncGenerator<ArrivedTransaction> {
  const { clock } = source.runtime;
  const stop = signal === undefined ? source.signal : AbortSignal.any([source.signal, signal]);
  const wanted = tables && new Set(tables.map((table) => table.toLowerCase()));
  let at = await begin;
  const idOf = () => `${nodeOf(source)}-${at}`;
  if (heartbeatMs !== Infinity) yield { id: idOf(), changes: [] };
  let [saidAt, turn] = [clock.now(), clock.now()];
  const alarm = new Alarm();
  while (!stop.aborted) {
    const woken = alarm.next();
    const off = source.replication().engine.arrivals.onMore(() => alarm.ring());
    try {
      const found = await possible(source, (arrivals) => arrivals.after(at));
      if (found === "gone") throw gone(idOf(), NOT_KEPT);
      if (found !== undefined) {
        at = found.id;
        const changes = found.rows.filter(({ table }) => wanted?.has(table.toLowerCase()) ?? true).map(plain);
        if (changes.length > 0) {
          yield { id: idOf(), changes };
          saidAt = clock.now();
        }
        if (clock.now() - turn > TURN_MS) {
          await clock.sleep(0, stop);
          turn = clock.now();
        }
      } else if (clock.now() - saidAt >= heartbeatMs) {
        yield { id: idOf(), changes: [] };
        saidAt = clock.now();
      } else {
        await sleepUnless(woken, (over) => clock.sleep(Math.min(LOOK_MS, heartbeatMs), AbortSignal.any([over, stop])));
      }
    } catch (error) {
      if (!stop.aborted) throw error;
    } finally {
      off();
    }
  }
}

function gone(since: string, reason: string): MarmotError {
  return new MarmotError(
    `Cannot resume from ${since}: ${reason}. Reread the tables, and open the feed without \`since\`.`,
    EXIT.refused,
  );
}

function plain({ table, key, row }: ArrivedRow): ArrivedChange {
  const named = (values: ArrivedRow["key"]) =>
    values === undefined ? null : Object.fromEntries(values.map(([column, value]) => [column, plainValue(value)]));
  return { table, key: named(key), row: named(row) };
}

function plainValue(value: SqlValue): ColumnValue {
  if (value instanceof SqlText) return new TextDecoder("utf-8", { ignoreBOM: true }).decode(value.bytes);
  return typeof value === "bigint" && Number.isSafeInteger(Number(value)) ? Number(value) : value;
}
