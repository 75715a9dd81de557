/** Lists the rows affected by a range of stream messages. */
import { extractKey, type TableMapping } from "../../../replication/apply/table_mapping.ts";
import type { ChangeStream } from "../../../core/change_stream_interface.ts";
import type { Database } from "../../../core/database_interface.ts";
import { CursorStore } from "../../../sqlite/metadata/cursors.ts";
import { Acceptance } from "../../../wire/acceptance.ts";
import { type Message, type SqlValue } from "../../../wire/change.ts";
import { decodeTableChanges } from "../../../wire/gap_repair_codec.ts";
import { concatBytes } from "../../../wire/bytes.ts";
import { decodeMessage } from "../../../wire/message_codec.ts";

const READ_BYTES = 4 * 1024 * 1024;

export interface TouchedRow {
  /** The local table name. `key` is the row's key in that table. */
  readonly table: string;
  readonly key: readonly SqlValue[];
}

/** Reads a shard's stream from a database's cursor onward. Skips tables that this node does not replicate. */
export class TouchedRows {
  private readonly acceptance: Acceptance;
  /** Origins with a batch that started before the initial cursor. */
  private readonly partialBatches: Set<string>;
  /** The fragments of each origin's incomplete frame. */
  private readonly fragments = new Map<string, Uint8Array[]>();
  private position: number;
  /** Set once a batch that started before the initial cursor has ended. Its rows were not reported. */
  hasMissedRows = false;

  /** Must be called in a transaction, so that the cursor and origin state are consistent. */
  constructor(
    db: Database,
    shard: number,
    private readonly stream: ChangeStream,
    private readonly mapping: TableMapping,
  ) {
    const cursors = new CursorStore(db);
    this.position = cursors.read(shard).sequence;
    this.acceptance = new Acceptance(cursors.readOrigins(shard));
    this.partialBatches = new Set(cursors.listIncompleteOrigins(shard));
  }

  /** Yields the affected rows in stream order, up to and including sequence `to`. */
  async *readUpTo(to: number): AsyncGenerator<TouchedRow> {
    while (this.position < to) {
      const messages = await this.stream.read!({ from: this.position + 1, to, maxBytes: READ_BYTES });
      if (messages.length === 0) throw new Error(`stream ${this.stream.name} returned no messages`);
      for (const { data, sequence } of messages) {
        this.position = sequence;
        const message = decodeMessage(data);
        const { accepted, newEpoch } = this.acceptance.accept(message);
        if (newEpoch) {
          for (const unfinished of [this.fragments, this.partialBatches]) unfinished.delete(message.origin);
        }
        if (this.partialBatches.has(message.origin)) this.hasMissedRows ||= accepted && message.last;
        else if (accepted) yield* this.extractRows(message);
      }
    }
  }

  private *extractRows(message: Message): Generator<TouchedRow> {
    const fragments = [...this.fragments.get(message.origin) ?? [], message.frame];
    this.fragments.set(message.origin, message.continues ? fragments : []);
    if (message.continues) return;
    for (const changes of decodeTableChanges(message, concatBytes(fragments))) {
      const target = this.mapping.resolve(changes);
      if (target.kind !== "write") continue;
      const table = target.local.table.name;
      for (const change of changes.changes) yield { table, key: extractKey(change, target.mapping) };
    }
  }
}
