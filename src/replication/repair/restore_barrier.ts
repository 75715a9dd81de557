/**
 * What nodes had written before they passed a restore of the cluster goes under it. The node that the restore began on sees to
 * that: before it applies such a change, it logs the rows that the change is about as they are. So the change goes under pending
 * entries there, as any other would, and is noted as a conflict; all other nodes get the rows back behind it.
 */
import type { Queues } from "../apply/shard_queues.ts";
import { keyOf, type LocalTable } from "../apply/table_mapping.ts";
import type { NodeParts } from "./engine_context.ts";
import type { Database } from "../../core/database_interface.ts";
import { transaction } from "../../sqlite/driver/connection.ts";
import { logRowsOf } from "../../sqlite/changelog/recapture_rows.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { type Restore, Restores } from "../../sqlite/metadata/restore_barriers.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import type { Delivery } from "../../wire/acceptance.ts";
import { OP_DELETE, type SqlValue, type TableChanges } from "../../wire/change.ts";
import { decodeFrame } from "../../wire/message_codec.ts";
import { encodePieceNote } from "../../wire/verify_codec.ts";
import { rowName } from "../../wire/row_key.ts";

/** Messages that are looked at for one transaction of apply, and late ones that it takes */
const MOST_MESSAGES = 2_000;
const MOST_LATE = 100;
/** How often it is looked whether a restore has begun, ms: that reads the database */
const LOOK_MS = 100;

/** A message that its origin sent before it received a restore that started on this node. */
export interface LateMessage {
  readonly shard: number;
  readonly message: Delivery["message"];
  /** The restores that the message predates. */
  readonly restores: readonly Restore[];
}

export class LateChanges {
  readonly restores: Restores;
  private lookAfter = 0;
  /** by restore and shard, the publisher's epoch in which the others were told */
  private readonly told = new Map<string, number | undefined>();

  constructor(private readonly db: Database, private readonly node: NodeParts) {
    this.restores = new Restores(db);
  }

  /**
   * Selects the messages for one transaction, without writing. A shard contributes either late messages or other messages,
   * never both. The caller must pass each late message to `preserveRows` before it applies the queues.
   */
  select(queues: Queues): { readonly queues: Queues; readonly late: readonly LateMessage[] } {
    const { own } = this.restores;
    const late: LateMessage[] = [];
    if (own.length === 0) return { queues, late };
    const selected = new Map([...queues].map(([shard, waiting]) => {
      const deliveries = waiting.slice(0, MOST_MESSAGES);
      const first = deliveries.findIndex((delivery) => isLate(own, shard, delivery, this.node));
      if (first !== 0) return [shard, first < 0 ? deliveries : deliveries.slice(0, first)];
      const end = deliveries.findIndex((delivery, place) =>
        place > 0 && (place >= MOST_LATE || delivery.message.part > 1 || !isLate(own, shard, delivery, this.node))
      );
      const run = end < 0 ? deliveries : deliveries.slice(0, end);
      for (const { message } of run) {
        late.push({ shard, message, restores: own.filter((restore) => isBefore(restore, shard, message)) });
      }
      return [shard, run];
    }));
    return { queues: selected, late };
  }

  /** Tells the other nodes of restores that began here, behind their rows. */
  tell(now: number, receives: (shard: number) => boolean): void {
    if (now < this.lookAfter) return;
    this.lookAfter = now + LOOK_MS;
    const { publishers, capture, applier } = this.node;
    for (const { id, tables, places } of this.restores.own) {
      for (const [shard, publisher] of publishers.entries()) {
        const name = `${id} ${shard}`;
        const isTold = typeof places[shard] === "number" || this.told.get(name) === publisher.epoch;
        if (isTold || !publisher.open || !receives(shard)) continue;
        if (!Object.entries(tables).every(([table, to]) => capture.hasRead(shard, table, to))) continue;
        const frame = encodePieceNote({ kind: "restored", id, rows: [] });
        publisher.send({ frame, base: applier.cursor(shard).sequence, last: true });
        this.told.set(name, publisher.epoch);
      }
    }
  }

  /** Logs the rows that a late message is about as they are, unless something newer is pending about them. */
  preserveRows({ shard, message, restores }: LateMessage): void {
    const { applier, mapping, installed, capture } = this.node;
    const changed = [...applier.cursors.frames(shard, message)].flatMap(({ payload }) => decodeFrame(payload));
    // outside of the transaction: it may compile statements
    const targets = changed.map((changes) => [changes, mapping.of(changes)] as const);
    transaction(this.db, "IMMEDIATE", () => {
      if (schemaVersion(this.db) !== installed.version) return;
      const touched = new Map<LocalTable, Map<string, readonly SqlValue[]>>();
      for (const [changes, target] of targets) {
        if (target.kind !== "write") continue;
        const { table } = target.local;
        if (!restores.some(({ tables }) => fold(table.name) in tables)) continue;
        const keys = touched.get(target.local) ?? new Map<string, readonly SqlValue[]>();
        touched.set(target.local, keys);
        for (const key of keysOf(changes, target)) keys.set(rowName(key, table.collations), key);
      }
      for (const [{ table, pending }, keys] of touched) {
        // before anything is logged here: it would keep entries that are gone again if this transaction is undone
        while (!pending.step());
        const left = [...keys.values()].filter((key) => pending.newestAbout(key) === undefined);
        logRowsOf(this.db, table, left, installed.schema.encoding);
      }
    });
    // nobody else has committed: it would not be looked for
    capture.scan();
  }
}

function isLate(own: readonly Restore[], shard: number, delivery: Delivery, { installed }: NodeParts): boolean {
  const { message, verdict } = delivery;
  if (!verdict.accepted || !message.last || message.kind !== "changes") return false;
  return message.origin !== installed.nodeId && own.some((restore) => isBefore(restore, shard, message));
}

/** Had its node not passed the restore when it read what the message holds? */
function isBefore({ places }: Restore, shard: number, { base }: Delivery["message"]): boolean {
  return base < (places[shard] ?? Infinity);
}

/** Of the rows that changes are about, and of those that hold one of their UNIQUE values. */
function keysOf(
  { changes }: TableChanges,
  { local: { writer, table }, mapping }: Extract<ReturnType<NodeParts["mapping"]["of"]>, { kind: "write" }>,
): (readonly SqlValue[])[] {
  return changes.flatMap((change) => {
    const { op, values } = change;
    const key = keyOf(change, mapping);
    if (op === OP_DELETE || table.uniques.length === 0) return [key];
    return [key, ...writer.holdersOf(writer.laidOn(writer.read(key), mapping.carried, values))];
  });
}
