/**
 * Saves the published rows that the holder of the lease replaces without having seen them. The holder logs these
 * conflicts when it applies the losing changes. If it resyncs past them instead, only the other nodes have seen the rows.
 */
import type { Database } from "../../core/database_interface.ts";
import { nameRow } from "../../sqlite/catalog/foreign_keys.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { deleteOvertakenRows, saveOvertakenRow } from "../../sqlite/metadata/overtaken_rows.ts";
import { rejectRowErrors } from "../../sqlite/writer/row_rejection.ts";
import type { Delivery } from "../../wire/acceptance.ts";
import { type Change, type Op, OP_DELETE, type TableChanges } from "../../wire/change.ts";
import { hashKey } from "../../wire/row_key.ts";
import { classifyConflict, matchesRow } from "./conflict_recorder.ts";
import { describeLoss } from "./losers.ts";
import type { ChangeSource } from "./precedence.ts";
import { toRow } from "./row_writes.ts";
import { extractKey, type TableMapping, type WriteTarget } from "./table_mapping.ts";

/** As many as the conflict log keeps by default. */
const MAX_TRACKED_ROWS = 10_000;

export class OvertakenWrites {
  /** The rows that were written without the lease during another node's turn, and that it may not have applied. */
  private readonly unseen = new Map<string, ChangeSource & { readonly op: Op; readonly sequence: number }>();

  constructor(private readonly db: Database) {}

  /** Call this for changes without the lease while another node holds it. */
  track(changes: TableChanges, mapping: TableMapping, { message, sequence, time }: Delivery): void {
    // The table may not be resolved yet, and that would create TEMP objects which a rollback removes.
    const table = mapping.installed.captured.get(fold(changes.table));
    if (table?.key.length !== changes.key.length) return;
    for (const change of changes.changes.filter(({ isWithdrawn }) => !isWithdrawn)) {
      const key = change.op === OP_DELETE ? change.values : changes.key.map((column) => change.values[column]!);
      const name = nameRow(table, key);
      this.unseen.set(name, { node: message.origin, time, sequence, op: change.op });
      if (this.unseen.size > MAX_TRACKED_ROWS) this.unseen.delete(this.unseen.keys().next().value!);
    }
  }

  /** Call this before another node's leased changes are written. */
  save(changes: readonly Change[], target: WriteTarget, delivery: Delivery): void {
    if (this.unseen.size === 0 || target.mapping.translator !== undefined) return;
    const { origin, base } = delivery.message;
    deleteOvertakenRows(this.db, origin, base);
    for (const [name, { sequence }] of this.unseen) if (sequence <= base) this.unseen.delete(name);
    for (const change of this.unseen.size > 0 ? changes : []) {
      rejectRowErrors(target.local.table.name, () => this.saveLosers(change, target, origin));
    }
  }

  private saveLosers(change: Change, { local, mapping }: WriteTarget, winnerNode: string): void {
    const { writer, table, log } = local;
    const key = extractKey(change, mapping);
    const row = change.op === OP_DELETE
      ? undefined
      : toRow(local, { key, carried: mapping.carried, values: change.values });
    for (const lostKey of [key, ...row && change.patch === undefined ? writer.findConflictingKeys(row) : []]) {
      const write = this.unseen.get(nameRow(table, lostKey));
      const loser = write && writer.read(lostKey);
      if (write === undefined || loser === undefined || matchesRow(change, loser, mapping)) continue;
      const conflict = describeLoss(log.shape, {
        id: `overtaken-${table.name}-${write.sequence}u${hashKey(table.name, lostKey, table.collations).toString(16)}`,
        time: write.time,
        kind: classifyConflict(write.op, lostKey === key ? change.op : undefined) ?? "update/delete",
        winnerNode,
        loserNode: write.node,
        winner: row?.map((value) => value ?? null),
        loser,
      });
      saveOvertakenRow(this.db, conflict, write.sequence);
    }
  }
}
