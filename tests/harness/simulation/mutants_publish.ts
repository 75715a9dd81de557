/** Defines the mutants for publishing, message acceptance, capture and sharding. */
import { type Mutant, mutant } from "./mutant.ts";

export const PUBLISH: readonly Mutant[] = [
  mutant(
    "publisher skips the marker",
    "a publisher sends a marker and waits for it before publishing changes",
    "replication/stream/publisher",
    'this.state = { kind: "marking", epoch: (seen?.epoch ?? 0) + 1, sentAt: undefined };',
    'this.state = { kind: "ready", epoch: (seen?.epoch ?? 0) + 1, number: 0 }; this.part = 0; this.options.rewind();',
  ),
  mutant(
    "lost message ignored",
    "a publisher restarts when its message is dropped because an earlier one is missing",
    "replication/stream/publisher",
    "if (seen?.epoch !== epoch || message.number > seen.number) this.restart(",
    "if (seen === null) this.restart(",
  ),
  mutant(
    "failed publish treated as sent",
    "a failed publish is retried",
    "replication/stream/publisher",
    'else this.interrupt("a publish failed");',
    "",
  ),
  mutant(
    "any higher number accepted",
    "a message is accepted only if it is the next in its epoch",
    "wire/acceptance",
    "message.number === last.number + 1",
    "message.number > last.number",
  ),
  mutant(
    "duplicates accepted",
    "a message is accepted at most once",
    "wire/acceptance",
    "message.number === last.number + 1",
    "message.number <= last.number + 1",
  ),
  mutant(
    "acceptance state not stored",
    "the acceptance state is stored with the cursor",
    "replication/apply/applier",
    "for (const [origin, accepted] of progress.lastAccepted) this.cursors.writeLastAccepted(shard, origin, accepted);",
    "",
  ),
  mutant(
    "entry cache survives a restart",
    "a restarted publisher rereads the pending entries from the database",
    "replication/capture/capture",
    "    this.entryCache.clear();\n    this.readers[shard]!.position.clear();",
    "    this.readers[shard]!.position.clear();",
  ),
  mutant(
    "cursor not verified",
    "the message at the cursor is verified before reading resumes",
    "replication/stream/subscriber",
    "await this.verifyCursor(this.position);",
    "",
  ),
  mutant(
    "transaction split across batches",
    "a batch ends only at a transaction boundary",
    "replication/capture/capture",
    "const last = [...batch.ends].every(([table, end]) =>\n      (reader.position.get(table) ?? 0) >= end || !this.sources.has(table)\n    );",
    "const last = true;",
  ),
  mutant(
    "UNIQUE table sharded by row",
    "a table with a secondary UNIQUE constraint is placed on a single shard",
    "replication/capture/table_placement",
    'return table.uniques.length === 0 && binary ? "rows" : "whole";',
    'return binary ? "rows" : "whole";',
  ),
  mutant(
    "NOCASE keys not folded",
    "keys that are equal under NOCASE identify the same row",
    "wire/row_key",
    "return { compared: nul < 0 ? size : nul + 1, size, fold: true };",
    "return { compared: size, size, fold: false };",
  ),
];
