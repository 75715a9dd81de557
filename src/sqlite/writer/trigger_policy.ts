/**
 * Controls what application triggers may do while replicated changes are applied. A trigger's writes to captured tables
 * were captured at the origin and are replicated, so they must be suppressed here. Its writes to other tables, such as
 * an FTS5 index without a mirror or an excluded table, must still run.
 *
 * SQLite calls the authorizer while compiling a statement. The authorizer reveals what each trigger does and can omit
 * an INSERT or SELECT. It cannot omit a DELETE or UPDATE, so TEMP guard triggers fire first and skip those rows.
 */
import { constants } from "node:sqlite";
import { errorMessage } from "../../core/errors.ts";
import type { Database } from "../../core/database_interface.ts";
import { getOrCreate } from "../../core/maps.ts";
import { isStatementRejected } from "../driver/connection.ts";
import { editSchemaTable } from "../driver/pragmas.ts";
import { parseGeneratedExpressions, parseIndexSql } from "../catalog/sql_scanner.ts";
import { isPartitionTrigger } from "../metadata/id_partitions.ts";
import { fold, id } from "../driver/quote.ts";
import { listTriggersOf, PREFIX, type Schema, type Table, type Trigger } from "../catalog/introspect.ts";
import {
  hasSubquery,
  isSelect,
  isValidationStep,
  parseTriggerSql,
  SelectPlan,
  type TriggerParts,
} from "./trigger_selects.ts";
import { listStoredColumns } from "../catalog/keyless_tables.ts";
import { isReadOnlyTrigger } from "../changelog/read_only_triggers.ts";
import { isMirror, toApplicationName } from "../../core/table_filter.ts";
import { runConfined } from "../catalog/statement_check.ts";

const {
  SQLITE_OK,
  SQLITE_IGNORE,
  SQLITE_INSERT,
  SQLITE_DELETE,
  SQLITE_UPDATE,
  SQLITE_SELECT,
  SQLITE_FUNCTION,
  SQLITE_READ,
} = constants;

const GUARD_PREFIX = "marmot_guard_";
const NESTED_FUNCTION = "marmot_nested";
const PROBE_TRIGGER = "marmot_counted";

/** The tables that a trigger writes and the functions it calls, as reported to the authorizer. */
interface TriggerEffects {
  readonly inserts: Set<string>;
  /** The tables that the trigger updates or deletes from. */
  readonly changes: Set<string>;
  readonly functions: Set<string>;
}

export interface TablePolicy {
  /** True if the table has an application trigger. */
  readonly hasTriggers: boolean;
  /** The reason why changes cannot be applied to the table, if any. */
  readonly problem: string | undefined;
}

export class TriggerPolicy {
  private analyzing = false;
  private readonly effects = new Map<string, TriggerEffects>();
  /** Functions called outside triggers by the statements of the table that is being analyzed. */
  private functionsOutsideTriggers = new Set<string>();
  /** Triggers compiled for the table that is being analyzed. */
  private compiled = new Set<string>();
  /** Triggers whose inserts are all omitted, because they write only to replicated tables. */
  private readonly silenced = new Set<string>();
  /** The SELECT statements to omit from each trigger: all of them, or those that a plan identifies. */
  private readonly omittedSelects = new Map<string, "all" | SelectPlan>();
  /** Compilation counters for the probe trigger. Set only while `countSelects` runs. */
  private counted: { selects: number; programs: number; readonly silenced: boolean } | undefined;
  private readonly guarded = new Set<string>();
  /** The virtual tables that replicate through a mirror. */
  private readonly mirrored: ReadonlySet<string>;
  private readonly stubs: Set<string>;
  private readonly policies = new Map<string, TablePolicy>();
  private readonly triggers: ReadonlyMap<string, Trigger>;
  /** The analysis of each table visits all triggers that are known so far. */
  private readonly parsed = new Map<string, TriggerParts | undefined>();
  /** True if the next row to fire a guard trigger is the one that Marmot itself is writing. */
  private armed = false;

  constructor(
    private readonly db: Database,
    private schema: Schema,
    private readonly captured: ReadonlyMap<string, Table>,
  ) {
    this.stubs = getOrCreate(STUBS, db, () => new Set());
    this.mirrored = new Set([...captured.keys()].filter(isMirror).map(toApplicationName));
    this.triggers = new Map(schema.triggers.map((trigger) => [trigger.name, trigger]));
    db.function(NESTED_FUNCTION, { varargs: false, deterministic: false }, () => {
      const isOwnRow = this.armed;
      this.armed = false;
      return isOwnRow ? 0n : 1n;
    });
    this.dropGuards();
    db.setAuthorizer((action, first, _second, _database, trigger) => this.authorize(action, first, _second, trigger));
  }

  /**
   * Runs Marmot's own update or delete of a single row. The table's guard triggers allow that row and skip all others.
   * The exemption applies to the first row that fires a guard. An insert fires none, so a row changed by one of its
   * triggers would be allowed instead. For the same reason, a table without guards gets no exemption.
   */
  runGuarded<T>(table: Table, statement: () => T): T {
    this.armed = this.guards(table);
    try {
      return statement();
    } finally {
      this.armed = false;
    }
  }

  /** Returns true if the table has guard triggers, which limit `runGuarded` to one row. */
  guards(table: Table): boolean {
    return this.guarded.has(fold(table.name));
  }

  /**
   * Returns a table's policy, analyzing its triggers on first use. Call this outside a transaction, because it creates
   * TEMP triggers.
   */
  getTablePolicy(table: Table): TablePolicy {
    return getOrCreate(this.policies, fold(table.name), () => this.analyzeTable(table));
  }

  private authorize(action: number, first: string | null, second: string | null, trigger: string | null): number {
    if (this.analyzing) {
      this.recordEffect(action, first, second, trigger);
      return SQLITE_OK;
    }
    if (this.counted !== undefined) return this.count(this.counted, action, first ?? second, trigger);
    if (trigger === null) {
      for (const plan of this.omittedSelects.values()) if (plan !== "all") plan.reset();
      return SQLITE_OK;
    }
    if (trigger.startsWith(GUARD_PREFIX)) return SQLITE_OK;
    // Only the mirror's own triggers write its virtual table.
    if (action === SQLITE_INSERT && trigger.startsWith(PREFIX) && this.mirrored.has(fold(first!))) return SQLITE_OK;
    // A virtual table cannot have guards. Its columns read as NULL instead, so updates and deletes find no rows.
    if (action === SQLITE_READ && this.changesMirroredTable(trigger, fold(first!))) return SQLITE_IGNORE;
    // Marmot adjusts the ID counters itself when it applies rows.
    if (action === SQLITE_INSERT && isPartitionTrigger(trigger)) return SQLITE_IGNORE;
    if (action === SQLITE_INSERT && (this.isReplicated(first) || this.silenced.has(trigger))) return SQLITE_IGNORE;
    if (action !== SQLITE_SELECT) return SQLITE_OK;
    if (isReadOnlyTrigger(trigger)) return SQLITE_IGNORE;
    const omittedSelects = this.omittedSelects.get(trigger);
    return omittedSelects === "all" || omittedSelects?.shouldOmitNext() ? SQLITE_IGNORE : SQLITE_OK;
  }

  /**
   * Authorizes and counts actions while the probe trigger is compiled. Inserts are omitted from the probe as from the
   * trigger it represents, and from other triggers as they will be during apply. Otherwise an insert into the same
   * table would fire the probe again.
   */
  private count(
    counted: NonNullable<TriggerPolicy["counted"]>,
    action: number,
    name: string | null,
    trigger: string | null,
  ): number {
    if (trigger === null) return SQLITE_OK;
    if (trigger === PROBE_TRIGGER && action === SQLITE_SELECT) counted.selects++;
    if (trigger === PROBE_TRIGGER && action === SQLITE_FUNCTION && name === NESTED_FUNCTION) counted.programs++;
    const silenced = trigger === PROBE_TRIGGER ? counted.silenced : this.silenced.has(trigger);
    return action === SQLITE_INSERT && (silenced || this.isReplicated(name)) ? SQLITE_IGNORE : SQLITE_OK;
  }

  private changesMirroredTable(trigger: string, table: string): boolean {
    return this.mirrored.has(table) && this.effects.get(trigger)?.changes.has(table) === true;
  }

  /** Returns true for captured, mirrored and internal tables, which triggers must not write during apply. */
  private isReplicated(table: string | null): boolean {
    if (table === null) return false;
    return fold(table).startsWith(PREFIX) || this.captured.has(fold(table)) || this.mirrored.has(fold(table));
  }

  private recordEffect(action: number, first: string | null, second: string | null, trigger: string | null): void {
    if (trigger === null) {
      if (action === SQLITE_FUNCTION && second !== null) this.functionsOutsideTriggers.add(fold(second));
      return;
    }
    if (trigger.startsWith(GUARD_PREFIX) || trigger.startsWith(PREFIX)) return;
    this.compiled.add(trigger);
    const create = () => ({ inserts: new Set<string>(), changes: new Set<string>(), functions: new Set<string>() });
    const effects = getOrCreate(this.effects, trigger, create);
    if (action === SQLITE_INSERT) effects.inserts.add(fold(first!));
    if (action === SQLITE_DELETE || action === SQLITE_UPDATE) effects.changes.add(fold(first!));
    if (action === SQLITE_FUNCTION) effects.functions.add(fold(second!));
  }

  private analyzeTable(table: Table): TablePolicy {
    const problem = this.compileAll(table);
    for (const [name, effects] of this.effects) this.restrictTrigger(name, effects);
    const missing = [...this.functionsOutsideTriggers].find((name) => this.stubs.has(name)) ??
      this.findMissingInTriggers(table) ??
      this.findMissingInStoredExpressions(table);
    return {
      hasTriggers: listTriggersOf(this.schema, table.name).some(({ name }) => !name.startsWith(PREFIX)),
      problem: problem ??
        (missing === undefined ? undefined : `the function ${missing}() is defined only in the application`),
    };
  }

  /**
   * Compiles an insert, an update and a delete to discover the table's triggers. Missing functions are stubbed so that
   * compilation can continue.
   * @returns The error message if compilation fails.
   */
  private compileAll(table: Table): string | undefined {
    this.functionsOutsideTriggers = new Set();
    this.compiled = new Set();
    this.analyzing = true;
    try {
      for (const sql of buildProbeStatements(table)) this.withStubs(() => this.db.prepare(sql));
      return undefined;
    } catch (error) {
      if (!isStatementRejected(error)) throw error;
      return errorMessage(error);
    } finally {
      this.analyzing = false;
    }
  }

  /** Runs `compile`, registering a stub and retrying for each application-defined function that is missing. */
  withStubs<T>(compile: () => T): T {
    for (;;) {
      try {
        return compile();
      } catch (error) {
        const missing = /no such function: (\S+)/.exec(String(error))?.[1];
        if (missing === undefined || this.stubs.has(fold(missing))) throw error;
        this.stubs.add(fold(missing));
        this.db.function(missing, { varargs: true, deterministic: true }, () => null);
      }
    }
  }

  /**
   * Decides which statements to omit from a trigger, and guards the captured tables that it updates or deletes from.
   */
  private restrictTrigger(name: string, effects: TriggerEffects): void {
    const silenced = !this.writesUnreplicatedTable(effects);
    if (silenced) this.silenced.add(name);
    const trigger = this.triggers.get(name);
    const parts = trigger && getOrCreate(this.parsed, name, () => parseTriggerSql(trigger.sql));
    if (parts !== undefined && !this.omittedSelects.has(name)) this.silenceSelects(trigger!, parts, silenced);
    for (const target of effects.changes) this.createGuards(target);
  }

  /**
   * Returns true if a trigger writes to a table that is not replicated. Writes to a view are followed through the
   * view's own triggers.
   */
  private writesUnreplicatedTable(effects: TriggerEffects | undefined, seen = new Set<string>()): boolean {
    return [...effects?.inserts ?? [], ...effects?.changes ?? []].some((target) => {
      if (this.isReplicated(target) || seen.has(target)) return false;
      if (!this.schema.views.has(target)) return true;
      seen.add(target);
      const viewTriggers = listTriggersOf(this.schema, target);
      return viewTriggers.some(({ name }) => this.writesUnreplicatedTable(this.effects.get(name), seen));
    });
  }

  /**
   * Chooses the SELECT statements to omit from a trigger. Validation already ran at the origin and must not reject the
   * change here, even in a trigger that also has other effects.
   */
  private silenceSelects(trigger: Trigger, parts: TriggerParts, silenced: boolean): void {
    const table = this.captured.get(fold(trigger.table));
    const shouldOmit = silenced ? isSelect : isValidationStep;
    if (silenced && !hasSubquery(parts)) this.omittedSelects.set(trigger.name, "all");
    else if (table !== undefined && parts.steps.some(shouldOmit)) {
      const count = (head: string, steps: readonly string[]) => this.countSelects(table, head, steps, silenced);
      const plan = SelectPlan.build(parts, shouldOmit, count);
      if (plan !== undefined) this.omittedSelects.set(trigger.name, plan);
    }
  }

  /**
   * Counts the SELECTs that SQLite compiles for a probe trigger with the given head and steps.
   * @returns undefined if the trigger is compiled within itself, which happens when a statement with a different
   * conflict clause fires it again. Also undefined if the table's statements cannot be compiled, possibly because of
   * another trigger.
   */
  private countSelects(
    table: Table,
    head: string,
    steps: readonly string[],
    silenced: boolean,
  ): number | undefined {
    // Put each semicolon on a new line, because a step may end in a comment.
    const body = [...steps, `SELECT ${NESTED_FUNCTION}()`].join("\n; ");
    this.db.exec(`DROP TRIGGER IF EXISTS temp.${PROBE_TRIGGER}`);
    try {
      runConfined(this.db, `CREATE TEMP TRIGGER ${PROBE_TRIGGER} ${head} BEGIN ${body}; END`);
      let selects: number | undefined;
      for (const sql of buildProbeStatements(table)) {
        const counted = this.counted = { selects: 0, programs: 0, silenced };
        this.db.prepare(sql);
        if (counted.programs > 1) return undefined;
        if (counted.programs === 1) selects = counted.selects - 1;
      }
      return selects;
    } catch (error) {
      if (!isStatementRejected(error)) throw error;
      return undefined;
    } finally {
      this.counted = undefined;
      this.db.exec(`DROP TRIGGER IF EXISTS temp.${PROBE_TRIGGER}`);
    }
  }

  private createGuards(folded: string): void {
    const table = this.captured.get(folded);
    if (table === undefined || this.guarded.has(folded)) return;
    for (const event of ["UPDATE", "DELETE"]) {
      const name = id(`${GUARD_PREFIX}${event}_${table.name}`);
      // An earlier attempt may have failed after creating only the first guard.
      this.db.exec(`DROP TRIGGER IF EXISTS temp.${name}`);
      this.db.exec(
        `CREATE TEMP TRIGGER ${name} BEFORE ${event} ON main.${id(table.name)} ` +
          `WHEN ${NESTED_FUNCTION}() BEGIN SELECT RAISE(IGNORE); END`,
      );
    }
    this.guarded.add(folded);
  }

  private dropGuards(): void {
    const { db } = this;
    const guards = db.prepare("SELECT name FROM temp.sqlite_schema WHERE type = 'trigger'");
    for (const [name] of guards.all()) db.exec(`DROP TRIGGER IF EXISTS temp.${id(String(name))}`);
    // A trigger is still listed, but cannot be found, if another connection dropped or renamed its table. It would
    // collide with that of a new table of the same name.
    if (guards.all().length > 0) {
      editSchemaTable(db, () => db.exec("DELETE FROM temp.sqlite_schema WHERE type = 'trigger'"));
    }
  }

  /**
   * Returns a stubbed function that an index or generated column of the table uses. Writing to the table would store
   * the stub's result.
   */
  private findMissingInStoredExpressions(table: Table): string | undefined {
    if (this.stubs.size === 0) return undefined;
    const indexes = this.db.prepare(
      "SELECT sql FROM main.sqlite_schema WHERE type = 'index' AND tbl_name = ? COLLATE NOCASE AND sql IS NOT NULL",
    ).all(table.name);
    const stored = [...parseGeneratedExpressions(table.sql)];
    for (const { terms, where } of indexes.map(([sql]) => parseIndexSql(String(sql)))) {
      stored.push(...terms, where ?? "");
    }
    return [...this.stubs].find((name) => stored.some((sql) => callsFunction(sql, name)));
  }

  /**
   * Returns an application function needed by a trigger that runs when changes are applied to the table. A trigger's
   * writes to captured tables are suppressed, so they do not fire further triggers.
   */
  private findMissingInTriggers(table: Table): string | undefined {
    const active = [...this.compiled].filter((name) => !this.silenced.has(name))
      .flatMap((name) => this.triggers.get(name) ?? []);
    const written = new Set([fold(table.name)]);
    for (const target of written) {
      for (const { name } of active.filter((trigger) => fold(trigger.table) === target)) {
        const { functions, inserts, changes } = this.effects.get(name)!;
        const missing = [...functions].find((used) => this.stubs.has(used));
        if (missing !== undefined) return missing;
        for (const next of [...inserts, ...changes]) if (!this.isReplicated(next)) written.add(next);
      }
    }
    return undefined;
  }
}

/** Returns an INSERT, an UPDATE and a DELETE that together fire all triggers of the table. */
function buildProbeStatements(table: Table): string[] {
  const columns = listStoredColumns(table).map(id);
  const name = `main.${id(table.name)}`;
  return [
    `INSERT INTO ${name}(${columns.join(", ")}) VALUES (${columns.map(() => "?").join(", ")})`,
    `UPDATE ${name} SET ${columns.map((column) => `${column} = ?`).join(", ")}`,
    `DELETE FROM ${name}`,
  ];
}

/** The stubbed function names of each connection. Stubs remain registered across schema changes. */
const STUBS = new WeakMap<Database, Set<string>>();

/** Returns true if an SQL expression calls the named function. */
function callsFunction(sql: string, name: string): boolean {
  const withoutStrings = sql.replace(/'(?:[^']|'')*'/g, "''");
  const escaped = RegExp.escape(name);
  return new RegExp(`(^|[^\\w$])["\x60[]?${escaped}["\x60\\]]?\\s*\\(`, "i").test(withoutStrings);
}
