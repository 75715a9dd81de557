/**
 * Agrees with the cluster, once per table, whether its rows are spread across shards and which name they are hashed
 * under.
 */
import type { Placement, Registry, TablePlacement } from "../../core/broker_interface.ts";
import { BrokerUnreachableError, errorMessage } from "../../core/errors.ts";
import type { Condition, Problems } from "../../core/problems.ts";
import type { InstalledState } from "../../sqlite/install/installed_state.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";
import { hasDerivedKey } from "../../sqlite/catalog/keyless_tables.ts";
import { EXACT_COLLATION } from "../../wire/counted_rows.ts";

/** An unreachable registry is reported as a problem after this many consecutive failures. */
const REPORT_AFTER_FAILURES = 8;

const MISPLACED_ADVICE = "Other tables are still published. Drop the constraint to publish the pending changes. " +
  "To keep it, move to a new cluster: drop it for now, stop the application, run " +
  "`marmot wait DATABASE --nodes all` on every node, and stop them. On this node, run " +
  "`marmot cleanup --keep-settings`, move the data directory aside, " +
  "add the constraint and start Marmot (on an external broker, with a new --stream-prefix and --subject-prefix). " +
  "Then join the others as new nodes.";

export class TablePlacements {
  private readonly agreed = new Map<string, TablePlacement>();
  private isRequesting = false;
  private failures = 0;
  /** The last installed schema that was compared with the agreed placements. */
  private validatedSchema: InstalledState | undefined;
  /** Raised while publishing is blocked because a placement cannot be agreed or conflicts with a table's schema. */
  readonly blocked: Condition;

  /** @param holdTables receives the folded names of the tables that must not be published under the current schema */
  constructor(
    private readonly shards: number,
    problems: Problems,
    private readonly holdTables?: (tables: ReadonlySet<string>) => void,
  ) {
    this.blocked = problems.condition({ subject: "node", message: "publishing blocked by shard placement" });
  }

  /** The agreed placements by case-folded table name. */
  get all(): ReadonlyMap<string, TablePlacement> {
    return this.agreed;
  }

  /**
   * Returns true if rows may be published: every table has an agreed placement. With one shard, no agreement is needed.
   * A table whose placement does not suit its schema is held back and reported.
   */
  canPublish(installed: InstalledState): boolean {
    if (this.shards === 1 || this.validatedSchema === installed) return true;
    if ([...installed.logs].some((name) => !this.agreed.has(name))) return false;
    const misplaced = [...installed.captured].filter(([name, table]) =>
      this.agreed.get(name)?.placement === "rows" && choosePlacement(table) === "whole"
    );
    this.holdTables?.(new Set(misplaced.map(([name]) => name)));
    this.validatedSchema = installed;
    const causes = misplaced.map(([, { name }]) =>
      `table ${name} has a UNIQUE constraint or a collation that requires a single shard, ` +
      `but the cluster spreads its rows across ${this.shards} shards`
    );
    if (causes.length === 0) this.blocked.clear();
    else this.blocked.raise(`Cannot publish changes: ${causes.join("; ")}. ${MISPLACED_ADVICE}`);
    return true;
  }

  /** Agrees on the missing placements through the registry. Returns true if any placement was added. */
  async agreeMissing(registry: Registry, installed: InstalledState): Promise<boolean> {
    if (this.isRequesting) return false;
    this.isRequesting = true;
    const previousCount = this.agreed.size;
    try {
      for (const name of installed.logs) {
        if (!this.agreed.has(name)) await this.agree(registry, name, installed);
      }
      this.failures = 0;
      return this.agreed.size > previousCount;
    } catch (error) {
      const isTransient = error instanceof BrokerUnreachableError && ++this.failures < REPORT_AFTER_FAILURES;
      if (!isTransient) {
        this.blocked.raise(`${errorMessage(error)} No changes are published until this is resolved.`);
      }
      throw error;
    } finally {
      this.isRequesting = false;
    }
  }

  private async agree(registry: Registry, name: string, { captured, names }: InstalledState): Promise<void> {
    const table = captured.get(name);
    // A dropped table may still have pending entries. A single shard is correct for them whatever its schema was.
    // A derived key changes with the table's columns and indexes, which would move its rows to other shards.
    const placement = table === undefined || hasDerivedKey(table) ? "whole" : choosePlacement(table);
    const home = fold(names.getHomeName(name));
    const first = await registry.agreePlacement(home, { placement, home });
    // Also register the current name, so that a node that missed the rename hashes under the original name too.
    this.agreed.set(name, name === home ? first : await registry.agreePlacement(name, first));
  }
}

/** Requires a single shard if rows can displace each other, or if keys with different bytes can compare equal. */
function choosePlacement(table: Table): Placement {
  const binary = table.collations.every((collation) => fold(collation) === "binary" || collation === EXACT_COLLATION);
  return table.uniques.length === 0 && binary ? "rows" : "whole";
}
