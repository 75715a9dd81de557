/** Gives a database its cluster's AUTOINCREMENT policy before capture begins, so that its first IDs do not collide. */
import type { Registry } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { leaveToFullMembers } from "../core/registry_client.ts";
import type { Log } from "../core/runtime_interface.ts";
import type { TablePatterns } from "../core/table_filter.ts";
import { transaction } from "../sqlite/driver/connection.ts";
import {
  adoptAutoincrementPolicy,
  AUTOINCREMENT_KEY,
  convertCollidingTables,
  type IdMode,
  readAutoincrementPolicy,
  readInitialPolicy,
  type SharedAutoincrementPolicy,
  TABLES_PER_TRANSACTION,
} from "../sqlite/metadata/autoincrement_policy.ts";

const CONVERTED_MESSAGE = "added AUTOINCREMENT, so that each node assigns its own IDs; `marmot cleanup` removes it";

export interface IdOptions extends TablePatterns {
  readonly ids?: IdMode | undefined;
  readonly defaultIds?: IdMode | undefined;
}

export class InitialIds {
  /** The policy with which this node would create the cluster. Undefined if that needs no stored policy. */
  proposed: SharedAutoincrementPolicy | undefined;
  private agreed: SharedAutoincrementPolicy | undefined;

  constructor(private readonly options: IdOptions, private readonly log: Log) {}

  propose(db: Database): void {
    const { ids, defaultIds } = this.options;
    const hasOwnPolicy = readAutoincrementPolicy(db).version > 0;
    const { all, reverted, version } = readInitialPolicy(db, ids ?? (hasOwnPolicy ? undefined : defaultIds));
    this.proposed = version > 0 ? { all, reverted, version } : undefined;
  }

  /** Reads the policy of a cluster that was created with one. Others share theirs once the node has connected. */
  async agree(registry: Registry, initial: SharedAutoincrementPolicy | undefined): Promise<void> {
    if (initial === undefined) return;
    this.agreed = await AUTOINCREMENT_KEY.update(registry, ({ version }) => {
      if (version > 0) return undefined;
      leaveToFullMembers(registry, "the AUTOINCREMENT setting");
      return initial;
    });
  }

  /** Applies the agreed policy in one short transaction. Returns false if more tables may remain. */
  applyBatch(db: Database): boolean {
    const { agreed } = this;
    if (agreed === undefined) return true;
    const tables = transaction(db, "IMMEDIATE", () => {
      adoptAutoincrementPolicy(db, agreed);
      return readAutoincrementPolicy(db).all ? convertCollidingTables(db, this.options) : [];
    });
    if (tables.length > 0) this.log.info(CONVERTED_MESSAGE, { tables: tables.join(", ") });
    return tables.length < TABLES_PER_TRANSACTION;
  }

  async warnIfOptionDiffers(registry: Registry): Promise<void> {
    const { ids } = this.options;
    if (ids === undefined || ids === await readIdMode(registry)) return;
    const change = ids === "manual" ? "`marmot ids --manual`" : "`marmot doctor --fix`";
    this.log.warn(`ignoring --ids ${ids}; the cluster uses the other mode`, { change });
  }
}

export async function readIdMode(registry: Registry): Promise<IdMode> {
  return (await AUTOINCREMENT_KEY.get(registry)).all ? "automatic" : "manual";
}
