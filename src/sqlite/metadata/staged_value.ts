/**
 * Stores a metadata value that can be set before the internal tables exist. The value is staged as a view, and the next
 * installation moves it to the metadata table.
 */
import type { Database } from "../../core/database_interface.ts";
import { hasInternalTables, hasObject, readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import type { Schema } from "../catalog/introspect.ts";
import { id, quoteString } from "../driver/quote.ts";

/** The names and the JSON of `T` are part of the stored format. */
export class StagedValue<T> {
  constructor(private readonly key: string, private readonly view: string, private readonly column: string) {}

  /** Returns the staged value, or else the installed one, if any. */
  read(db: Database): T | undefined {
    return hasObject(db, this.view) ? JSON.parse(this.readView(db)) : this.readInstalled(db);
  }

  readInstalled(db: Database): T | undefined {
    const text = hasInternalTables(db) ? readMetadata(db, this.key) : undefined;
    return text === undefined ? undefined : JSON.parse(text);
  }

  /** Must be called inside a transaction. */
  stage(db: Database, value: T): void {
    db.exec(`DROP VIEW IF EXISTS main.${id(this.view)}`);
    db.exec(`CREATE VIEW main.${id(this.view)} AS SELECT ${quoteString(JSON.stringify(value))} AS ${this.column}`);
  }

  /** Moves a staged value to the metadata table, which must exist. */
  install(db: Database, { views }: Schema): void {
    if (!views.has(this.view)) return;
    writeMetadata(db, this.key, this.readView(db));
    db.exec(`DROP VIEW main.${id(this.view)}`);
  }

  private readView(db: Database): string {
    return String(db.prepare(`SELECT ${this.column} FROM main.${id(this.view)}`).get()![0]);
  }
}
