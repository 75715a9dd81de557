/** Defers preparing a statement until its first use, because most tables go unchanged for long periods. */
import type { Database, DriverValue, Row, Statement } from "../../core/database_interface.ts";

export class LazyStatement implements Statement {
  private compiled: Statement | undefined;

  constructor(private readonly db: Database, private readonly sql: () => string) {}

  run(...params: DriverValue[]): number {
    return this.statement.run(...params);
  }

  get(...params: DriverValue[]): Row | undefined {
    return this.statement.get(...params);
  }

  all(...params: DriverValue[]): Row[] {
    return this.statement.all(...params);
  }

  iterate(...params: DriverValue[]): Iterable<Row> {
    return this.statement.iterate(...params);
  }

  private get statement(): Statement {
    return this.compiled ??= this.db.prepare(this.sql());
  }
}
