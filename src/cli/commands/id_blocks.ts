/** `marmot ids --block`: enlarges the ID blocks of an existing cluster. */
import { enlargeBlocks } from "../../cluster/id_allocator.ts";
import { MAX_ID_BLOCK } from "../../core/defaults.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { hasInternalTables } from "../../sqlite/catalog/internal_tables.ts";
import { readHighestIds } from "../../sqlite/metadata/id_partitions.ts";
import { withDatabase } from "../../state/data_directory.ts";
import { withBroker } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";

export async function changeIdBlock(context: CommandContext, size: string): Promise<Report> {
  const block = Number(size);
  if (!/^\d+$/.test(size) || block % 2 !== 0 || block > MAX_ID_BLOCK) {
    const remedy = `use an even number up to ${MAX_ID_BLOCK}`;
    throw new MarmotError(`Cannot change the ID block size to ${JSON.stringify(size)}: ${remedy}.`, EXIT.usage);
  }
  const highestIds = withDatabase(context.dbPath, { readOnly: true }, (db) => {
    if (hasInternalTables(db)) return readHighestIds(db);
    const remedy = `Run this command on a member, or start a new cluster with --id-block ${block}`;
    throw new MarmotError(`Cannot change the ID block size: this database is in no cluster. ${remedy}.`, EXIT.refused);
  });
  await withBroker(context, ({ registry }) => enlargeBlocks(registry, block, highestIds));
  const text =
    `The blocks now have ${block} IDs, so one statement can insert ${block / 2} rows. Each node adopts them ` +
    "when it is online, and then skips about a million IDs, which offline nodes may still be using.";
  return { text, json: { block } };
}
