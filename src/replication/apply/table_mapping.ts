/** Where changes of a table as its origin has it go on this node: to which columns, or nowhere, and why. */
import { errorMessage } from "../../core/errors.ts";
import { type Change, NO_AFFINITY, OP_DELETE, type SqlValue, type TableShape } from "../../wire/change.ts";
import type { Database } from "../../core/database_interface.ts";
import type { ProblemCode } from "../../core/problems.ts";
import { type TablePatterns, whyExcluded } from "../../core/table_filter.ts";
import { hasFollowed, typeOf } from "../../sqlite/catalog/affinity.ts";
import { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import { sqliteProblem } from "../../sqlite/driver/connection.ts";
import type { Installed } from "../../sqlite/install/installed_state.ts";
import { PendingIndex } from "../../sqlite/changelog/pending_index.ts";
import { StreamedBlobs } from "../../sqlite/changelog/streamed_blobs.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { Arrivals } from "../../sqlite/writer/change_feed_table.ts";
import { NotingWriter } from "../../sqlite/writer/change_feed_writer.ts";
import type { Carried, RowWriter } from "../../sqlite/writer/row_writer.ts";
import { constraintName, type Table } from "../../sqlite/catalog/introspect.ts";
import { TriggerPolicy } from "../../sqlite/writer/trigger_policy.ts";

export const NO_TABLE = "this node has no such table";

/** All that apply needs for one captured table. */
export interface LocalTable {
  readonly table: Table;
  readonly writer: RowWriter;
  readonly log: ChangeLog;
  readonly pending: PendingIndex;
  /** a trigger of the application fires on it: look before writing */
  readonly hasTriggers: boolean;
}

export interface Mapping {
  readonly carried: Carried;
  /** for each local key column its place in the values of an upsert */
  readonly upsertKey: readonly number[];
  /** … and in the values of a delete */
  readonly deleteKey: readonly number[];
  /** for each of the table's UNIQUE constraints whether the origin had it: by no other one does a row displace others */
  readonly displaces: readonly boolean[];
}

/** The key of the row that a change is about, as it is here. */
export function keyOf({ op, values }: Change, { deleteKey, upsertKey }: Mapping): SqlValue[] {
  return (op === OP_DELETE ? deleteKey : upsertKey).map((place) => values[place]!);
}

export type Target =
  | { readonly kind: "write"; readonly local: LocalTable; readonly mapping: Mapping }
  | { readonly kind: "skip"; readonly reason: string }
  /** the schema here does not fit: the changes wait. `table` is the name they wait under. */
  | { readonly kind: "park"; readonly table: string; readonly reason: string; readonly code: ProblemCode | undefined };

export class TableMapping {
  private readonly mapping = new Map<string, Target>();
  private readonly locals = new Map<string, LocalTable | string>();
  private readonly named = new Map<string, readonly ChangeLog[]>();
  private readonly policy: TriggerPolicy;
  /** logs of captured tables, and of dropped and excluded ones that still hold entries */
  readonly logs = new Map<string, ChangeLog>();

  constructor(
    private readonly db: Database,
    readonly installed: Installed,
    private readonly patterns: TablePatterns,
    private readonly arrivals: Arrivals,
  ) {
    this.policy = new TriggerPolicy(db, installed.schema, installed.captured);
    const { encoding } = installed.schema;
    const { names } = installed;
    for (const [name, table] of installed.captured) {
      const filledOf = names.filledOf(name);
      const filled = new Map(table.columns.flatMap((column, place) => {
        const to = filledOf.get(fold(column));
        return to === undefined || table.keyIndexes.includes(place) ? [] : [[place, to]];
      }));
      const shape = {
        table: table.name,
        columns: table.columns,
        key: table.keyIndexes,
        fingerprint: table.fingerprint,
        affinities: this.affinitiesOf(name, table.columns),
      };
      this.logs.set(
        name,
        new ChangeLog(
          db,
          { ...shape, collations: table.collations, filled, nullableKey: table.nullableKey },
          encoding,
          new StreamedBlobs(db, table, encoding, () => installed.version),
        ),
      );
    }
    for (const [name, known] of names.tables) {
      if (this.logs.has(name) || known.shape === null || !installed.logs.has(name)) continue;
      const affinities = this.affinitiesOf(name, known.shape.columns);
      this.logs.set(
        name,
        new ChangeLog(db, { ...known.shape, affinities, filled: new Map(), nullableKey: false }, encoding),
      );
    }
  }

  /** Entries of a table's log were deleted. @param lowest the oldest that is left, undefined when none is */
  acknowledged(name: string, lowest: number | undefined): void {
    const local = this.locals.get(name);
    if (local !== undefined && typeof local !== "string") local.pending.acknowledged(lowest);
  }

  /**
   * Where own entries of a table may be that a message names: in the log of the one that has the name now, and in those of
   * tables that had it first, since entries stay in the log of their table.
   */
  logsNamed(table: string): readonly ChangeLog[] {
    let logs = this.named.get(table);
    if (logs === undefined) {
      const { names } = this.installed;
      const now = this.logs.get(fold(names.current(table)?.name ?? table));
      const first = [...this.logs].filter(([name, log]) => log !== now && fold(names.homeOf(name)) === fold(table));
      this.named.set(table, logs = [now, ...first.map(([, log]) => log)].filter((log) => log !== undefined));
    }
    return logs;
  }

  /**
   * Outside of transactions: the first call for a table compiles statements and makes TEMP objects.
   * @param outlived the origin has had a schema that is known here since: a fingerprint in between is not waited for
   */
  of(shape: TableShape, outlived = false): Target {
    const key = `${outlived}\n${shape.table}\n${shape.fingerprint}\n${shape.affinities.join()}\n${
      shape.columns.join("\n")
    }`;
    let target = this.mapping.get(key);
    if (target === undefined) this.mapping.set(key, target = this.find(shape, outlived));
    return target;
  }

  private find(shape: TableShape, outlived: boolean): Target {
    const excluded = whyExcluded(shape.table, this.patterns);
    if (excluded !== undefined) return { kind: "skip", reason: excluded };
    const { names, captured, schema } = this.installed;
    const known = names.current(shape.table);
    const park = (reason: string, code?: ProblemCode): Target => {
      return { kind: "park", table: known?.name ?? shape.table, reason, code };
    };
    if (known === undefined) return park(NO_TABLE, "missing_table");
    if (known.state === "dropped") return { kind: "skip", reason: "the table was dropped here" };
    if (known.state === "excluded") return { kind: "skip", reason: "the table is excluded here" };
    const table = captured.get(fold(known.name));
    if (table === undefined) {
      const skipped = schema.skipped.find(({ name }) => fold(name) === fold(known.name));
      if (skipped === undefined) return park(NO_TABLE, "missing_table");
      return park(`it is not captured here: ${skipped.reason}`);
    }
    const differs = shape.fingerprint !== table.fingerprint && !names.hadFingerprint(table.name, shape.fingerprint);
    if (differs && !outlived) {
      return park("its primary key or UNIQUE constraints differ from those at the origin", "schema_mismatch");
    }
    const mapping = this.map(shape, table);
    if (typeof mapping === "string") return park(mapping, "schema_mismatch");
    const local = this.local(table);
    return typeof local === "string" ? park(local) : { kind: "write", local, mapping };
  }

  private affinitiesOf(table: string, columns: readonly string[]): string[] {
    return columns.map((column) => this.installed.names.affinities(table, column));
  }

  private map(shape: TableShape, table: Table): Mapping | string {
    const byName = new Map(table.columns.map((column, place) => [fold(column), place]));
    const present = new Set(byName.keys());
    const columns: number[] = [];
    const places: number[] = [];
    const placeOf = new Map<number, number>();
    for (const [place, name] of shape.columns.entries()) {
      const now = this.installed.names.currentColumn(table.name, name, present);
      if (now === undefined) return `this node has no column ${name}`;
      const origin = shape.affinities[place]!;
      const follows = hasFollowed(origin, this.installed.names.affinities(table.name, now ?? name));
      if (now === null && !follows) return `its column ${name} is another one at the origin`;
      if (now === null) continue;
      const column = byName.get(now)!;
      const here = table.affinities[column]!;
      if (!follows && here !== NO_AFFINITY) {
        return `its column ${name} is ${typeOf(origin.at(-1)!)} at the origin, and ${typeOf(here)} here`;
      }
      columns.push(column);
      places.push(place);
      placeOf.set(column, place);
    }
    const upsertKey = table.keyIndexes.map((column) => placeOf.get(column) ?? -1);
    const deleteKey = upsertKey.map((place) => shape.key.indexOf(place));
    if (upsertKey.includes(-1) || deleteKey.includes(-1)) return "its primary key has other columns at the origin";
    return { carried: { columns, places }, upsertKey, deleteKey, displaces: this.displaces(shape, table) };
  }

  private displaces({ fingerprint }: TableShape, table: Table): boolean[] {
    const { names } = this.installed;
    const known = fingerprint === table.fingerprint ? undefined : names.constraintsAt(table.name, fingerprint);
    return table.uniques.map((unique) => known === undefined || known.includes(constraintName(unique)));
  }

  /** @returns why changes can't be applied to the table, if so. Throws what passes by itself: a lock, a full disk. */
  private local(table: Table): LocalTable | string {
    let local = this.locals.get(fold(table.name));
    if (local === undefined) this.locals.set(fold(table.name), local = this.build(table));
    return local;
  }

  private build(table: Table): LocalTable | string {
    const policy = this.policy.of(table);
    if (policy.problem !== undefined) return policy.problem;
    const { encoding } = this.installed.schema;
    try {
      const log = this.logs.get(fold(table.name))!;
      const writer = new NotingWriter(this.db, table, this.policy, encoding, this.arrivals);
      const pending = new PendingIndex(this.db, table, encoding, writer.uniqueValues);
      return { table, writer, log, pending, hasTriggers: policy.hasTriggers };
    } catch (error) {
      if (sqliteProblem(error) !== "other") throw error;
      return errorMessage(error);
    }
  }
}
