/**
 * Agrees with the cluster, once per table, whether its rows are spread across shards and which name they are hashed
 * under.
 */
import type { Agreement, Placement, Registry } from "../../core/broker_interface.ts";
import { BrokerUnreachableError, errorMessage } from "../../core/errors.ts";
import type { Cause, Problems } from "../../core/problems.ts";
import type { Installed } from "../../sqlite/install/installed_state.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";

/** An unreachable registry is reported as a problem after this many consecutive failures. */
const FAILURES_SAID = 8;

export class ShardAgreement {
  private readonly agreed = new Map<string, Agreement>();
  private asking = false;
  private failures = 0;
  /** The last installed schema that was found compatible with the agreed placements. */
  private fitting: Installed | undefined;
  /** Raised while publishing is blocked because a placement cannot be agreed or conflicts with a table's schema. */
  readonly trouble: Cause;

  constructor(private readonly shards: number, problems: Problems) {
    this.trouble = problems.cause({ subject: "node", says: "publishing blocked by shard placement" });
  }

  /** The agreed placements by case-folded table name. */
  get all(): ReadonlyMap<string, Agreement> {
    return this.agreed;
  }

  /**
   * Returns true if rows may be published: every table has an agreed placement that suits its current schema. With one
   * shard, no agreement is needed.
   */
  fits(installed: Installed): boolean {
    if (this.shards === 1 || this.fitting === installed) return true;
    const spread = [...installed.captured].find(([name, table]) =>
      this.agreed.get(name)?.placement === "rows" && placementOf(table) === "whole"
    );
    if (spread !== undefined) {
      this.trouble.met(
        `Cannot publish changes: table ${
          spread[1].name
        } has a UNIQUE constraint or a collation that requires a single shard, ` +
          `but the cluster spreads its rows across ${this.shards} shards. Drop the constraint, or exclude the table on every node.`,
      );
      return false;
    }
    if ([...installed.logs].some((name) => !this.agreed.has(name))) return false;
    this.fitting = installed;
    this.trouble.over();
    return true;
  }

  /** Agrees on the missing placements through the registry. Returns true if any placement was added. */
  async ask(registry: Registry, installed: Installed): Promise<boolean> {
    if (this.asking) return false;
    this.asking = true;
    const known = this.agreed.size;
    try {
      for (const name of installed.logs) {
        if (!this.agreed.has(name)) await this.agree(registry, name, installed);
      }
      this.failures = 0;
      return this.agreed.size > known;
    } catch (error) {
      const passes = error instanceof BrokerUnreachableError && ++this.failures < FAILURES_SAID;
      if (!passes) {
        this.trouble.met(`${errorMessage(error)} No changes are published until this is resolved.`);
      }
      throw error;
    } finally {
      this.asking = false;
    }
  }

  private async agree(registry: Registry, name: string, { captured, names }: Installed): Promise<void> {
    const table = captured.get(name);
    // A dropped table may still have pending entries. A single shard is correct for them whatever its schema was.
    const placement = table === undefined ? "whole" : placementOf(table);
    const home = fold(names.homeOf(name));
    const first = await registry.agreePlacement(home, { placement, home });
    // Also register the current name, so that a node that missed the rename hashes under the original name too.
    this.agreed.set(name, name === home ? first : await registry.agreePlacement(name, first));
  }
}

/** Requires a single shard if rows can displace each other, or if keys with different bytes can compare equal. */
function placementOf(table: Table): Placement {
  const binary = table.collations.every((collation) => fold(collation) === "binary");
  return table.uniques.length === 0 && binary ? "rows" : "whole";
}
