/** What apply promises, broken one at a time. */
import { type Mutant, mutant } from "./mutant.ts";

export const APPLY: readonly Mutant[] = [
  mutant(
    "cursor in a transaction of its own",
    "the cursor moves in the transaction of the rows",
    "replication/apply/applier",
    `      this.moveCursors(work);
      work.finish();
    });
    const obstacle = transaction(db, "IMMEDIATE", write, tries);
`,
    `      work.finish();
    });
    const obstacle = transaction(db, "IMMEDIATE", write, tries);
    if (obstacle === undefined) this.moveCursors(work);
`,
  ),
  mutant(
    "writes over pending",
    "a change goes under what is pending about its row",
    "replication/apply/row_applier",
    "if (this.openColumns(key) !== undefined) return true;",
    "",
  ),
  mutant(
    "keeps what pending displaces",
    "a row goes when something pending has one of its UNIQUE values",
    "replication/apply/row_applier",
    "if (open === undefined) writer.remove(key);\n    else if",
    "if (open === undefined) this.write(change, key);\n    else if",
  ),
  mutant(
    "displaces nothing under pending",
    "a change that goes under a pending one has displaced others all the same",
    "replication/apply/row_applier",
    "if (table.uniques.length > 0) writer.displaceOthers(this.rowOf(change, key), this.displacing);",
    "",
  ),
  mutant(
    "pending rows displaced",
    "a row that something pending speaks of is not displaced",
    "sqlite/writer/row_writer",
    "      const open = newer(key);\n",
    "      const open = key.length > 0 ? undefined : newer(key);\n",
  ),
  mutant(
    "ack by number",
    "an entry is acknowledged only if its stamp is equal, too",
    "sqlite/changelog/change_log",
    "return seqs.filter((seq, place) => there.get(seq) === stamps[place]);",
    "return seqs.filter((seq) => there.has(seq));",
  ),
  mutant(
    "own entries that are not found are forgotten",
    "an own entry that is not in the log any more is applied like anyone's",
    "replication/apply/acknowledgements",
    "if (left > 0 || this.differing.size > 0) this.isAll = false;",
    "if (this.differing.size > 0) this.isAll = false;",
  ),
  mutant(
    "numbers used again",
    "numbers of entries only grow",
    "sqlite/changelog/change_log",
    "if (this.highest() < newest) this.addBookmark.run(BigInt(newest));",
    "",
  ),
  mutant(
    "neighbours acknowledged",
    "a message acknowledges its own entries only",
    "sqlite/changelog/change_log",
    "if (run !== undefined && run[1] >= seq - apart) run[1] = seq;",
    "if (run !== undefined) run[1] = seq;",
  ),
  mutant(
    "index behind when rows are laid",
    "what is pending is known when rows are laid",
    "replication/apply/transaction",
    "if (isPending) { while (!local.pending.step()); }",
    "",
  ),
  mutant(
    "pending ones looked up before entries are deleted",
    "what a transaction has acknowledged is pending no more",
    "replication/apply/transaction",
    "newestAbout(key, () => this.oldestIn(local))",
    "newestAbout(key)",
  ),
  mutant(
    "ack at each part",
    "a batch acknowledges at its last part",
    "replication/apply/applier",
    "    if (!message.last) {\n",
    "    if (!message.last) {\n      if (message.origin === this.options.nodeId && message.part === 1 && !message.continues) {\n        for (const { own } of this.preparation.framesOf(shard, delivery)) {\n          for (const [log, { seqs }] of own.logs) work.delete(log, seqs);\n        }\n      }\n",
  ),
  mutant(
    "own parts in memory",
    "own parts are stored with the cursor, too",
    "replication/apply/applier",
    "      this.cursors.storePart(shard, message.origin, message);\n",
    "      if (message.origin !== this.options.nodeId) this.cursors.storePart(shard, message.origin, message);\n",
  ),
  mutant(
    "parts kept over epoch",
    "a higher epoch voids the origin's stored parts",
    "replication/apply/applier",
    "if (verdict.newEpoch) this.cursors.dropParts(shard, message.origin);",
    "",
  ),
  mutant(
    "each part applied by itself",
    "a batch becomes visible in one transaction",
    "replication/apply/applier",
    "    if (!message.last) {\n",
    "    if (!message.last && !message.continues && message.part === 1 && message.origin !== this.options.nodeId) {\n      this.applyFrame(shard, delivery, message.frame, { isRead: true }, work);\n    }\n    if (!message.last) {\n",
  ),
  mutant(
    "parts of a cut batch kept",
    "what is in the tables of a cut batch is not applied again",
    "sqlite/metadata/cursors",
    "    this.deleteParts.run(part, BigInt(shard), origin);\n",
    "",
  ),
  mutant(
    "NULL keys never equal",
    "NULL equals NULL in a key",
    "sqlite/writer/row_writer",
    "`${term} IS ${marks[i]}`",
    "`${term} = ${marks[i]}`",
  ),
  mutant(
    "key's own bytes not written",
    "the key of an upsert is written as well: 'A' takes the place of 'a'",
    "sqlite/writer/row_writer",
    `this.table.collations[i]!.toUpperCase() === "BINARY";`,
    "i >= 0;",
  ),
  mutant(
    "wrong row displaced",
    "the other rows that hold a UNIQUE value go, all of them",
    "sqlite/writer/row_writer",
    "for (const { key, constraints } of this.twin.conflicts(row)) {",
    "for (const { key, constraints } of [...this.twin.conflicts(row)].slice(0, 1)) {",
  ),
  mutant(
    "older file not noticed",
    "a cursor that is not where this process left it means another file",
    "replication/apply/applier",
    "return this.cursors.standAt(this.shards);",
    "return true;",
  ),
  mutant(
    "commit forgotten at a lock",
    "a commit that was seen is scanned, whatever is in the way of the next statement",
    "replication/capture_scheduler",
    "if (commits.committed(now)) [this.isScanRequested, this.isFileChecked] = [true, false];",
    "const seen = commits.committed(now) && engine.applier.isSameFile(); this.isScanRequested ||= seen;",
  ),
  mutant(
    "new file not noticed",
    "a path that leads to another file means another file",
    "sqlite/driver/connection",
    "return inodeOf(db.path) !== db.inode;",
    "return false;",
  ),
];
