/** Which rows the messages of a stream speak of. */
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
  /** name of the table as it is called here, and the row's key there */
  readonly table: string;
  readonly key: readonly SqlValue[];
}

/** What follows the place at which a database stands: it reads on from there. Rows of tables that are not replicated here are left out. */
export class SaidRows {
  private readonly acceptance: Acceptance;
  /** nodes of which a part of a batch is in front of that place */
  private readonly cut: Set<string>;
  /** by origin, what a message holds of a frame that the next one goes on with */
  private readonly pieces = new Map<string, Uint8Array[]>();
  private at: number;
  /** such a batch has ended: its rows were not all told */
  hasMissed = false;

  /** In a transaction: the database must stay where it is. */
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

  /** In order. */
  async *upTo(to: number): AsyncGenerator<SaidRow> {
    while (this.at < to) {
      const messages = await this.stream.read!({ from: this.at + 1, to, maxBytes: READ_BYTES });
      if (messages.length === 0) throw new Error(`nothing comes of ${this.stream.name} for now`);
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
