/** Holds a database's committed state in a read transaction, so that it can be copied after later commits. */
import { backup, DatabaseSync } from "node:sqlite";
import { BUSY_TIMEOUT_MS } from "../driver/connection.ts";

export class HeldState implements Disposable {
  private readonly db: DatabaseSync;

  /** With a rollback journal, no connection can commit until the state is disposed of. */
  constructor(path: string) {
    this.db = new DatabaseSync(path, { timeout: BUSY_TIMEOUT_MS });
    this.db.exec("BEGIN; SELECT 1 FROM sqlite_schema LIMIT 1");
  }

  async copyTo(path: string): Promise<void> {
    await backup(this.db, path);
  }

  [Symbol.dispose](): void {
    this.db.close();
  }
}
