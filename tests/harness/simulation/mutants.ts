/** All rules that are broken, one at a time. */
import { type Mutant, mutant } from "./mutant.ts";
import { APPLY } from "./mutants_apply.ts";
import { MIGRATIONS } from "./mutants_migrations.ts";
import { PUBLISH } from "./mutants_publish.ts";
import { SCHEMA } from "./mutants_schema.ts";

/** Mended because the simulation, or the making of it, showed them. */
const MENDED: readonly Mutant[] = [
  mutant(
    "half a guard taken for a whole one",
    "a table is guarded once both of its guards are there",
    "sqlite/writer/trigger_policy",
    `    for (const event of ["UPDATE", "DELETE"]) {\n      const name`,
    `    this.guarded.add(folded);\n    for (const event of ["UPDATE", "DELETE"]) {\n      const name`,
  ),
  mutant(
    "time of a message not compared",
    "the message at the cursor has the same time, too",
    "replication/stream/subscriber",
    " || identity.time !== cursor.time",
    "",
  ),
  mutant(
    "start does not wait for a lock",
    "a start waits for a lock that is in the way of anything it reads",
    "node/database_session",
    "await this.retry(() => requireShards(db, shards));",
    "requireShards(db, shards);",
  ),
];

const RESTORES: readonly Mutant[] = [
  mutant(
    "late changes over restored rows",
    "the node that a restore began on keeps the restored rows",
    "replication/repair/restore_barrier",
    "return base < (places[shard] ?? Infinity);",
    "return base < 0 && places[shard] === null;",
  ),
  mutant(
    "what is older than a restore sent as new",
    "a node that passes a restore remembers which of its entries are older",
    "sqlite/metadata/restore_barriers",
    "if (ends.length === 0) return;",
    "if (ends.length >= 0) return;",
  ),
];

export const MUTANTS: readonly Mutant[] = [...PUBLISH, ...APPLY, ...SCHEMA, ...MIGRATIONS, ...RESTORES, ...MENDED];
