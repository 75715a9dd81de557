/** `node.changes()`: what arrived from other nodes, for caches and whoever else wants to know. See src/sqlite/writer/change_feed_table.ts. */
import { EXIT, MarmotError } from "../core/errors.ts";
import type { NodePlace } from "../state/data_directory.ts";
import { retryDatabase } from "../sqlite/driver/retry.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { Arrivals, ArrivedRow } from "../sqlite/writer/change_feed_table.ts";
import { Alarm, sleepUnless } from "../core/async.ts";
import { SqlText, type SqlValue } from "../wire/change.ts";

/** Of the node's id, in front of a number that means something there only */
const NODE_DIGITS = 8;
/** The file may have been replaced, and the node begun anew on it, ms */
const LOOK_MS = 1_000;
/** After so long, whatever else waits has its turn, ms */
const TURN_MS = 5;
const NOT_KEPT = "what arrived since then is no longer kept";

/** INTEGER is number where that is exact, else bigint; BLOB is Uint8Array. */
export type ColumnValue = null | number | bigint | string | Uint8Array;

/** A row that another node has inserted, changed or deleted. */
export interface ArrivedChange {
  readonly table: string;
  /** column → value of the primary key; null: more than 100,000 rows changed at once, so read the table anew */
  readonly key: Readonly<Record<string, ColumnValue>> | null;
  /** column → value as it is now, which may be newer than this change; null when the row is gone */
  readonly row: Readonly<Record<string, ColumnValue>> | null;
}

/** What became visible here together: one or more whole transactions of another node. */
export interface ArrivedTransaction {
  /** to go on behind it: `since` */
  readonly id: string;
  readonly changes: readonly ArrivedChange[];
}

export interface ChangesOptions {
  /** the `id` of the last transaction that was dealt with; what arrives from now on when left out */
  readonly since?: string | undefined;
  /** only these; all replicated ones when left out */
  readonly tables?: readonly string[] | undefined;
  /** after so long without a transaction comes one without changes, whose `id` is the newest; at once, too */
  readonly heartbeatMs?: number | undefined;
  /** ends it, as the stop of the node does */
  readonly signal?: AbortSignal | undefined;
}

export interface ArrivalSource {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  /** another one after the database file was replaced */
  readonly replication: () => {
    readonly nodeId: string;
    readonly engine: { readonly arrivals: Arrivals };
    /** runs a transaction between those of the application; throws "busy" when there is no place */
    between<T>(action: () => T): T;
  };
}

/** Begins with the call, and not with the first look at the result. */
export function arrivedChanges(source: ArrivalSource, options: ChangesOptions = {}): AsyncIterable<ArrivedTransaction> {
  const begin = begun(source, options);
  begin.catch(() => {/* told to whoever reads */});
  return follow(source, options, begin);
}

/** @returns the id to go on from */
async function begun(source: ArrivalSource, { since, tables }: ChangesOptions): Promise<number> {
  const newest = await possible(source, (arrivals) => {
    return arrivals.isKept() ? arrivals.keep() : source.replication().between(() => arrivals.keep());
  });
  const unknown = tables?.find((table) => !source.replication().engine.arrivals.has(table));
  if (unknown !== undefined) {
    throw new MarmotError(
      `Cannot follow ${JSON.stringify(unknown)}: there is no such table, or it is not replicated. ` +
        "`marmot status` lists those that are not.",
      EXIT.usage,
    );
  }
  if (since === undefined) return newest;
  const [, node, id] = /^([0-9a-f]{8})-(\d{1,16})$/.exec(since) ?? [];
  if (id === undefined) {
    throw new MarmotError(
      `Cannot go on from ${
        JSON.stringify(since.slice(0, 60))
      }: give the id of a transaction, such as 3fa94c21-1766168694123456.`,
      EXIT.usage,
    );
  }
  if (node !== nodeOf(source)) throw gone(since, "it is the id of another node's");
  if (!await possible(source, (arrivals) => arrivals.isWholeSince(Number(id)))) throw gone(since, NOT_KEPT);
  return Number(id);
}

function nodeOf({ replication }: ArrivalSource): string {
  return replication().nodeId.slice(0, NODE_DIGITS);
}

/** Once no lock is in the way. */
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
    `Cannot go on from ${since}: ${reason}. Read the tables anew, and go on without \`since\`.`,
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
