/**
 * Requests a resync when a read-only replica has a capture gap. A writable node would publish the rows that it wrote
 * without triggers. A replica must not change the cluster's rows, so it replaces them with another node's.
 */
import type { Condition, Problems } from "../core/problems.ts";

/** The node decides when to retry a resync, so this only limits how often the request is repeated. */
const REQUEST_INTERVAL_MS = 1_000;

export class ReplicaResync {
  private readonly outdated: Condition;
  private nextRequestAt = 0;

  /** @param request starts a resync if possible. It returns the reason why the last attempt failed, if any. */
  constructor(problems: Problems, private readonly request: (reason: string) => string | undefined) {
    const message = "read-only replica may have rows that differ from the cluster's";
    this.outdated = problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
  }

  /**
   * @param tables the tables that have a capture gap
   * @returns the time until the next call is due, in milliseconds
   */
  step(now: number, tables: readonly string[]): number {
    if (tables.length === 0) {
      this.outdated.clear();
      return Infinity;
    }
    if (now >= this.nextRequestAt) {
      this.nextRequestAt = now + REQUEST_INTERVAL_MS;
      const reason = `these tables were changed locally: ${tables.join(", ")}`;
      const remedy = "They are replaced by a resync, which needs a running node with the same schema and no --no-heal";
      this.outdated.raise(`${reason}. ${this.request(reason) ?? remedy}`);
    }
    return this.nextRequestAt - now;
  }
}
