/**
 * Records which change log entries a node has sent, in one file per shard in the data directory. A node that has fallen
 * behind the stream's retention window can no longer read its messages back, and uses this record to determine which
 * entries the cluster accepted.
 */
import { closeSync, openSync, renameSync, rmSync, writeSync } from "node:fs";
import { join } from "node:path";
import { readBytesIfThere } from "./data_directory.ts";
import { entriesOnly } from "../wire/message_codec.ts";

/** The file is rotated at this size. The previous file is kept until the next rotation. */
const FILE_BYTES = 8 * 1024 * 1024;
const LENGTH_BYTES = 4;

/** Identifies one part of a batch. Stored as the JSON header of a record. */
export interface SentPart {
  readonly nonce: string;
  readonly epoch: number;
  /** The number of the part's last message. */
  readonly number: number;
  /** True if this part completes the batch, which then takes effect. */
  readonly last: boolean;
}

export interface SentFrame extends SentPart {
  /** The frame's tables and entries, without row values. */
  readonly frame: Uint8Array;
}

export class SentLog {
  private file: number | undefined;
  private size = 0;
  private epoch = 0;

  constructor(private readonly folder: string, private readonly shard: number) {}

  /**
   * Records a part before it is sent. Errors are ignored because a full disk must not block publishing. An unrecorded
   * part may later be sent twice.
   */
  note(part: SentPart, frame: Uint8Array): void {
    try {
      this.begin(part.epoch);
      const record = recordOf(part, entriesOnly(frame));
      writeSync(this.file!, record, 0, record.length, null);
      this.size += record.length;
    } catch {
      this.close();
    }
  }

  close(): void {
    if (this.file !== undefined) closeSync(this.file);
    this.file = undefined;
  }

  /** Returns all recorded parts in order, omitting a record left incomplete by a power failure. */
  read(): SentFrame[] {
    return [this.path("old"), this.path("log")].flatMap((path) => recordsOf(readBytesIfThere(path)));
  }

  /**
   * Opens or rotates the file. A new epoch discards the old records, because it begins only after every accepted
   * message has been read back.
   */
  private begin(epoch: number): void {
    const isNew = epoch !== this.epoch;
    if (this.file !== undefined && !isNew && this.size < FILE_BYTES) return;
    this.close();
    if (isNew) rmSync(this.path("old"), { force: true });
    else renameSync(this.path("log"), this.path("old"));
    this.file = openSync(this.path("log"), "w", 0o600);
    [this.size, this.epoch] = [0, epoch];
  }

  private path(kind: "log" | "old"): string {
    return join(this.folder, `sent-${this.shard}.${kind}`);
  }
}

function recordOf(part: SentPart, frame: Uint8Array): Uint8Array {
  const head = new TextEncoder().encode(JSON.stringify(part));
  const record = new Uint8Array(2 * LENGTH_BYTES + head.length + frame.length);
  const view = new DataView(record.buffer);
  view.setUint32(0, head.length);
  view.setUint32(LENGTH_BYTES, frame.length);
  record.set(head, 2 * LENGTH_BYTES);
  record.set(frame, 2 * LENGTH_BYTES + head.length);
  return record;
}

function recordsOf(bytes: Uint8Array | undefined): SentFrame[] {
  const records: SentFrame[] = [];
  if (bytes === undefined) return records;
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  for (let at = 0; at + 2 * LENGTH_BYTES <= bytes.length;) {
    const [head, frame] = [view.getUint32(at), view.getUint32(at + LENGTH_BYTES)];
    const from = at + 2 * LENGTH_BYTES;
    at = from + head + frame;
    // A power failure can leave zeros or a truncated record.
    if (head === 0 || at > bytes.length) break;
    const part: SentPart = JSON.parse(new TextDecoder().decode(bytes.subarray(from, from + head)));
    records.push({ ...part, frame: bytes.subarray(from + head, at) });
  }
  return records;
}
