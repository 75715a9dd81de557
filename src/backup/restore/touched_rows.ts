/** Lists the rows affected by a range of stream messages. */
import { keyOf, type TableMapping } from "../../replication/apply/table_mapping.ts";
import type { ChangeStream } from "../../core/change_stream_interface.ts";
import type { Database } from "../../core/database_interface.ts";
import { Cursors } from "../../sqlite/metadata/cursors.ts";
import { Acceptance } from "../../wire/acceptance.ts";
import { type Message, type SqlValue, type TableChanges } from "../../wire/change.ts";
import { isRange, unpack } from "../../wire/gap_repair_codec.ts";
import { joined } from "../../wire/bytes.ts";
import { decodeFrame, decodeMessage } from "../../wire/message_codec.ts";

const READ_BYTES = 4 * 1024 * 1024;

export interface SaidRow {
  /** The local table name. `key` is the row's key in that table. */
  readonly table: string;
  readonly key: readonly SqlValue[];
}

/** Reads a shard's stream from a database's cursor onward. Skips tables that this node does not replicate. */
export class SaidRows {
  private readonly acceptance: Acceptance;
  /** Origins with a batch that started before the initial cursor. */
  private readonly cut: Set<string>;
  /** The fragments of each origin's incomplete frame. */
  private readonly pieces = new Map<string, Uint8Array[]>();
  private at: number;
  /** Set once a batch that started before the initial cursor has ended. Its rows were not reported. */
  hasMissed = false;

  /** Must be called in a transaction, so that the cursor and origin state are consistent. */
  constructor(
    db: Database,
    shard: number,
    private readonly stream: ChangeStream,
    private readonly mapping: TableMapping,
  ) {
    const cursors = new Cursors(db);
    this.at = cursors.read(shard).sequence;
    this.acceptance = new Acceptance(cursors.readOrigins(shard));
    this.cut = new Set(cursors.cutBatches(shard));
  }

  /** Yields the affected rows in stream order, up to and including sequence `to`. */
  async *upTo(to: number): AsyncGenerator<SaidRow> {
    while (this.at < to) {
      const messages = await this.stream.read!({ from: this.at + 1, to, maxBytes: READ_BYTES });
      if (messages.length === 0) throw new Error(`stream ${this.stream.name} returned no messages`);
      for (const { data, sequence } of messages) {
        this.at = sequence;
        const message = decodeMessage(data);
        const { accepted, newEpoch } = this.acceptance.accept(message);
        if (newEpoch) { for (const unfinished of [this.pieces, this.cut]) unfinished.delete(message.origin); }
        if (this.cut.has(message.origin)) this.hasMissed ||= accepted && message.last;
        else if (accepted) yield* this.rowsOf(message);
      }
    }
  }

  private *rowsOf(message: Message): Generator<SaidRow> {
    const pieces = [...this.pieces.get(message.origin) ?? [], message.frame];
    this.pieces.set(message.origin, message.continues ? pieces : []);
    if (message.continues) return;
    for (const changes of tablesIn(message, joined(pieces))) {
      const target = this.mapping.of(changes);
      if (target.kind !== "write") continue;
      const table = target.local.table.name;
      for (const change of changes.changes) yield { table, key: keyOf(change, target.mapping) };
    }
  }
}

function tablesIn({ kind }: Message, payload: Uint8Array): TableChanges[] {
  if (kind === "range") return decodeFrame(unpack(payload, isRange).body);
  return kind === "changes" ? decodeFrame(payload) : [];
}
