/** Tests schema changes on an empty in-memory database before they are applied to real data. */
import type { Database } from "../../core/database_interface.ts";
import { openDatabase, sqliteProblem } from "../driver/connection.ts";
import { fold, id } from "../driver/quote.ts";
import { PREFIX } from "../catalog/introspect.ts";
import { meaningsOf, OBJECT_TYPES, readObjects, type SchemaObject } from "./schema_objects.ts";
import { meaningOf, readTable, type TableText } from "./normalize.ts";

export type Renames = readonly (readonly [oldName: string, newName: string])[];

/** An in-memory database that has a given schema and records the statements that were run successfully on it. */
export class Trial implements Disposable {
  readonly db: Database = openDatabase(":memory:");
  readonly statements: string[] = [];

  constructor(objects: readonly SchemaObject[]) {
    for (const type of OBJECT_TYPES) {
      for (const { sql } of objects.filter((object) => object.type === type)) this.db.exec(sql);
    }
  }

  [Symbol.dispose](): void {
    this.db.close();
  }

  get objects(): SchemaObject[] {
    return readObjects(this.db);
  }

  get meanings(): Map<string, string> {
    return meaningsOf(this.objects);
  }

  private textOf(table: string): string {
    const sql = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE";
    return String(this.db.prepare(sql).get(table)![0]);
  }

  table(name: string): TableText {
    return readTable(this.textOf(name));
  }

  meaningOfTable(name: string): string {
    return meaningOf("table", this.textOf(name));
  }

  private has(name: string): boolean {
    return this.db.prepare("SELECT 1 FROM sqlite_schema WHERE name = ? COLLATE NOCASE").get(name) !== undefined;
  }

  do(...statements: string[]): void {
    for (const sql of statements) this.db.exec(sql);
    this.statements.push(...statements);
  }

  /**
   * Runs the statements and keeps their effect only if they succeed and `verify` returns true.
   * @returns False if the statements were rolled back.
   */
  attempt(statements: readonly string[], isRight: () => boolean): boolean {
    this.db.exec("SAVEPOINT attempt");
    let fits = false;
    try {
      for (const sql of statements) this.db.exec(sql);
      fits = isRight();
    } catch (error) {
      if (sqliteProblem(error) !== "other") throw error;
    }
    if (!fits) this.db.exec("ROLLBACK TO attempt");
    this.db.exec("RELEASE attempt");
    if (fits) this.statements.push(...statements);
    return fits;
  }

  /** Renames several tables, which may swap names. */
  renameTables(renames: Renames): void {
    const steps = inTwoSteps(renames, (name) => this.has(name));
    this.do(...steps.map(([then, now]) => `ALTER TABLE ${id(then)} RENAME TO ${id(now)}`));
  }
}

/** Returns statements that rename several columns, which may swap names. */
export function renameColumns(table: string, renames: Renames, { columns }: TableText): string[] {
  return inTwoSteps(renames, (name) => columns.has(fold(name))).map(([then, now]) =>
    `ALTER TABLE ${id(table)} RENAME COLUMN ${id(then)} TO ${id(now)}`
  );
}

/** Orders renames so that they do not collide. A rename to a name in use goes through a temporary name. */
function inTwoSteps(renames: Renames, isTaken: (name: string) => boolean): Renames {
  const [first, second]: [oldName: string, newName: string][][] = [[], []];
  for (const [then, now] of renames) {
    if (fold(then) === fold(now)) continue;
    if (!isTaken(now)) first.push([then, now]);
    else {
      const between = `${PREFIX}was_${then}`;
      first.unshift([then, between]);
      second.push([between, now]);
    }
  }
  return [...first, ...second];
}
