/**
 * Maps the origin's table and columns to the local schema, and decides whether changes are written, skipped or parked.
 */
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

export const NO_TABLE = "the table does not exist on this node";

/** The objects needed to apply changes to one captured table. */
export interface LocalTable {
  readonly table: Table;
  readonly writer: RowWriter;
  readonly log: ChangeLog;
  readonly pending: PendingIndex;
  /** True if application triggers fire on the table, in which case each row is read before it is written. */
  readonly hasTriggers: boolean;
}

/** Maps the values in an origin's changes to the columns of the local table. */
export interface Mapping {
  readonly carried: Carried;
  /** For each local key column, the index of its value in an upsert. */
  readonly upsertKey: readonly number[];
  /** For each local key column, the index of its value in a delete. */
  readonly deleteKey: readonly number[];
  /** For each local UNIQUE constraint, true if the origin had it too. Only those constraints can displace rows. */
  readonly displaces: readonly boolean[];
}

/** Returns the primary key of the changed row, in local key column order. */
export function keyOf({ op, values }: Change, { deleteKey, upsertKey }: Mapping): SqlValue[] {
  return (op === OP_DELETE ? deleteKey : upsertKey).map((place) => values[place]!);
}

export type Target =
  | { readonly kind: "write"; readonly local: LocalTable; readonly mapping: Mapping }
  | { readonly kind: "skip"; readonly reason: string }
  /** The changes cannot be applied under the local schema. They are parked under the name `table`. */
  | { readonly kind: "park"; readonly table: string; readonly reason: string; readonly code: ProblemCode | undefined };

/** The mapping for one installed schema. It is replaced after every schema change. */
export class TableMapping {
  private readonly mapping = new Map<string, Target>();
  private readonly locals = new Map<string, LocalTable | string>();
  private readonly named = new Map<string, readonly ChangeLog[]>();
  private readonly policy: TriggerPolicy;
  /** The change logs by folded table name, including those of dropped or excluded tables that still hold entries. */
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

  /**
   * Updates a table's index of pending rows after entries were deleted.
   * @param lowest the oldest remaining entry, or undefined if the log is empty
   */
  acknowledged(name: string, lowest: number | undefined): void {
    const local = this.locals.get(name);
    if (local !== undefined && typeof local !== "string") local.pending.acknowledged(lowest);
  }

  /**
   * Returns the change logs that may hold the entries that a local message lists under a table name. Entries follow
   * their table through renames, so these are the log of the table that the name resolves to now and the logs of tables
   * that originally had the name.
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
   * Determines how to handle changes with the given shape. The first call for a table must be made outside a
   * transaction, because it compiles statements and creates TEMP objects.
   * @param originSchemaKnown true if the origin has since used a schema that this node knows. An unknown fingerprint
   * then belongs to an intermediate schema and does not park the changes.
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
    if (known.state === "dropped") return { kind: "skip", reason: "the table was dropped on this node" };
    if (known.state === "excluded") return { kind: "skip", reason: "the table is excluded on this node" };
    const table = captured.get(fold(known.name));
    if (table === undefined) {
      const skipped = schema.skipped.find(({ name }) => fold(name) === fold(known.name));
      if (skipped === undefined) return park(NO_TABLE, "missing_table");
      return park(`the table is not captured on this node: ${skipped.reason}`);
    }
    const differs = shape.fingerprint !== table.fingerprint && !names.hadFingerprint(table.name, shape.fingerprint);
    if (differs && !outlived) {
      return park("the primary key or UNIQUE constraints differ from those on the origin node", "schema_mismatch");
    }
    const mapping = this.map(shape, table);
    if (typeof mapping === "string") return park(mapping, "schema_mismatch");
    const local = this.local(table);
    return typeof local === "string" ? park(local) : { kind: "write", local, mapping };
  }

  private affinitiesOf(table: string, columns: readonly string[]): string[] {
    return columns.map((column) => this.installed.names.affinities(table, column));
  }

  /** Returns the column mapping, or the reason why the changes must be parked. */
  private map(shape: TableShape, table: Table): Mapping | string {
    const byName = new Map(table.columns.map((column, place) => [fold(column), place]));
    const present = new Set(byName.keys());
    const columns: number[] = [];
    const places: number[] = [];
    const placeOf = new Map<number, number>();
    for (const [place, name] of shape.columns.entries()) {
      const now = this.installed.names.currentColumn(table.name, name, present);
      if (now === undefined) return `column ${name} does not exist on this node`;
      const origin = shape.affinities[place]!;
      const follows = hasFollowed(origin, this.installed.names.affinities(table.name, now ?? name));
      if (now === null && !follows) {
        return `column ${name} was dropped on this node but has a different type on the origin node`;
      }
      if (now === null) continue;
      const column = byName.get(now)!;
      const here = table.affinities[column]!;
      if (!follows && here !== NO_AFFINITY) {
        return `column ${name} is ${typeOf(origin.at(-1)!)} on the origin node but ${typeOf(here)} on this node`;
      }
      columns.push(column);
      places.push(place);
      placeOf.set(column, place);
    }
    const upsertKey = table.keyIndexes.map((column) => placeOf.get(column) ?? -1);
    const deleteKey = upsertKey.map((place) => shape.key.indexOf(place));
    if (upsertKey.includes(-1) || deleteKey.includes(-1)) {
      return "the primary key has different columns on the origin node";
    }
    return { carried: { columns, places }, upsertKey, deleteKey, displaces: this.displaces(shape, table) };
  }

  private displaces({ fingerprint }: TableShape, table: Table): boolean[] {
    const { names } = this.installed;
    const known = fingerprint === table.fingerprint ? undefined : names.constraintsAt(table.name, fingerprint);
    return table.uniques.map((unique) => known === undefined || known.includes(constraintName(unique)));
  }

  /**
   * Returns the objects for applying changes to a table, or the reason why that is impossible. Transient errors, such
   * as a lock or a full disk, are thrown and not cached.
   */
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
