/** Defines the mutants for applying changes and acknowledging entries. */
import { type Mutant, mutant } from "./mutant.ts";

export const APPLY: readonly Mutant[] = [
  mutant(
    "cursor committed separately",
    "the cursor and the rows commit in the same transaction",
    "replication/apply/applier",
    `      this.writeCursors(tx);
      tx.finish();
      this.updateUndoLogs(tx);
    });
    const abortReason = transaction(db, "IMMEDIATE", write, lockAttempts);
`,
    `      tx.finish();
      this.updateUndoLogs(tx);
    });
    const abortReason = transaction(db, "IMMEDIATE", write, lockAttempts);
    if (abortReason === undefined) this.writeCursors(tx);
`,
  ),
  mutant(
    "pending change overwritten",
    "a pending change supersedes incoming changes to its row",
    "replication/apply/precedence",
    "  if (hasWholeEntry(row)) {",
    "  if (hasWholeEntry(row) && row.isReplacedLater) {",
  ),
  mutant(
    "row displaced by a pending change kept",
    "an incoming row is removed if a pending change has one of its UNIQUE values",
    "replication/apply/pipeline",
    "return void local.writer.remove(key);",
    "return writes.write(write);",
  ),
  mutant(
    "superseded change displaces nothing",
    "a superseded change still displaces rows that have its UNIQUE values",
    "replication/apply/pipeline",
    'return writes.displaceOthers(write);\n      case "yield unique value":\n        writes.displaceOthers(write);',
    'return;\n      case "yield unique value":',
  ),
  mutant(
    "pending row displaced",
    "a row with a pending change is never displaced",
    "sqlite/writer/row_writer",
    "      const open = newer(key);\n",
    "      const open = key.length > 0 ? undefined : newer(key);\n",
  ),
  mutant(
    "acknowledgement ignores the stamp",
    "an entry is acknowledged only if both its number and its stamp match",
    "sqlite/changelog/change_log",
    "return seqs.filter((seq, index) => isSameStamp(storedStamps.get(seq), stamps[index]!));",
    "return seqs.filter((seq) => storedStamps.has(seq));",
  ),
  mutant(
    "unmatched local changes skipped",
    "a local change without a pending entry is applied like a remote change",
    "replication/apply/acknowledgements",
    "if (unmatched > 0 || this.differing.size > 0) this.isAckOnly = false;",
    "if (this.differing.size > 0) this.isAckOnly = false;",
  ),
  mutant(
    "entry numbers reused",
    "entry numbers always increase",
    "sqlite/changelog/change_log",
    "if (this.highest() < newest) this.addBookmark.run(BigInt(newest));",
    "",
  ),
  mutant(
    "adjacent entries acknowledged",
    "a message acknowledges only the entries that it contains",
    "sqlite/changelog/change_log",
    "if (run !== undefined && run[1] >= seq - maxGap) run[1] = seq;",
    "if (run !== undefined) run[1] = seq;",
  ),
  mutant(
    "pending index out of date",
    "the index of pending entries is complete before rows are applied",
    "replication/apply/pending_rows",
    "while (!local.pending.indexNextBatch()) continue;",
    "",
  ),
  mutant(
    "acknowledged entries treated as pending",
    "an entry stops being pending as soon as the transaction acknowledges it",
    "replication/apply/pending_rows",
    "findNewestEntry(key, this.flushAcks)",
    "findNewestEntry(key)",
  ),
  mutant(
    "first part acknowledged early",
    "a batch acknowledges its entries only at its last part",
    "replication/apply/applier",
    "    if (!message.last) {\n",
    `    if (!message.last) {
      if (message.origin === this.options.nodeId && message.kind === "changes" && message.part === 1 && !message.continues) {
        for (const [log, { seqs }] of this.preparer["matchLocalEntries"](message.frame).logs) tx.discardEntries(log, seqs);
      }
`,
  ),
  mutant(
    "local parts not stored",
    "parts of local batches are stored with the cursor, like those of remote batches",
    "replication/apply/applier",
    "      this.cursors.storePart(shard, message.origin, message);\n",
    "      if (message.origin !== this.options.nodeId) this.cursors.storePart(shard, message.origin, message);\n",
  ),
  mutant(
    "parts survive a new epoch",
    "a new epoch discards the origin's stored parts",
    "replication/apply/applier",
    "if (verdict.newEpoch) this.cursors.dropParts(shard, message.origin);",
    "",
  ),
  mutant(
    "first part applied early",
    "a batch becomes visible in one transaction",
    "replication/apply/applier",
    "    if (!message.last) {\n",
    `    if (!message.last && !message.continues && message.part === 1 && message.origin !== this.options.nodeId) {
      const prepared = { localEntries: undefined, needsDecoding: true, items: undefined, entries: 0, bytes: 0 };
      this.applyFrame(shard, delivery, message.frame, prepared, tx);
    }
    if (!message.last) {
`,
  ),
  mutant(
    "applied parts of a split batch kept",
    "the applied parts of a split batch are not applied again",
    "sqlite/metadata/cursors",
    "    this.deleteParts.run(part, BigInt(shard), origin);\n",
    "",
  ),
  mutant(
    "NULL keys never equal",
    "NULL equals NULL in a key",
    "sqlite/writer/row_writer",
    "`${term} IS ${placeholders[i]}`",
    "`${term} = ${placeholders[i]}`",
  ),
  mutant(
    "upsert does not rewrite the key",
    "an upsert also writes the key, so 'A' replaces 'a'",
    "sqlite/writer/row_writer",
    'this.table.collations[i]!.toUpperCase() === "BINARY";',
    "i >= 0;",
  ),
  mutant(
    "only one conflicting row displaced",
    "an upsert displaces every row that has one of its UNIQUE values",
    "sqlite/writer/row_writer",
    "for (const { key, constraints, rowids } of this.probe.findConflicts(row)) {",
    "for (const { key, constraints, rowids } of [...this.probe.findConflicts(row)].slice(0, 1)) {",
  ),
  mutant(
    "file rollback not detected",
    "an unexpected cursor in the database means that the file was replaced",
    "replication/apply/applier",
    "return this.cursors.matchesStored(this.shards);",
    "return true;",
  ),
  mutant(
    "commit lost on a lock error",
    "a detected commit is scanned even if the next statement fails on a lock",
    "replication/capture_scheduler",
    "if (commits.pollForCommit(now)) {\n      [this.isScanRequested, this.isFileChecked] = [true, false];",
    "if (commits.pollForCommit(now) && engine.applier.isSameFile()) { this.isScanRequested = true;",
  ),
  mutant(
    "replaced file not detected",
    "a different inode at the database path means that the file was replaced",
    "sqlite/driver/connection",
    "return readInode(db.path) !== db.inode || db.walGuard?.isWalDeleted() === true;",
    "return false;",
  ),
];
