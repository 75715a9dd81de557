/**
 * What a node has sent of its change logs, and may not have read back: one file for each shard, beside the database. A node that
 * the streams have left behind can't read any more which of its entries the cluster has accepted: this tells.
 */
import { closeSync, openSync, renameSync, rmSync, writeSync } from "node:fs";
import { join } from "node:path";
import { readBytesIfThere } from "./data_directory.ts";
import { entriesOnly } from "../wire/message_codec.ts";

/** Above this the file gives way to a new one, and stays until that one is as large, bytes */
const FILE_BYTES = 8 * 1024 * 1024;
const LENGTH_BYTES = 4;

/** A part of a batch. */
export interface SentPart {
  readonly nonce: string;
  readonly epoch: number;
  /** of its last message */
  readonly number: number;
  /** the batch ends with it, and takes effect */
  readonly last: boolean;
}

export interface SentFrame extends SentPart {
  /** its tables and entries, without values */
  readonly frame: Uint8Array;
}

export class SentLog {
  private file: number | undefined;
  private size = 0;
  private epoch = 0;

  constructor(private readonly folder: string, private readonly shard: number) {}

  /** Called before a part is sent. A full disk is no reason not to send it: then it may be sent a second time one day. */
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

  /** All that is known of what was sent, in order; what a power cut has left by half is not. */
  read(): SentFrame[] {
    return [this.path("old"), this.path("log")].flatMap((path) => recordsOf(readBytesIfThere(path)));
  }

  /** An epoch begins when all that was sent before is settled: what had been accepted was read back. */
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
    // zeros of a power cut, or an end that is missing
    if (head === 0 || at > bytes.length) break;
    const part: SentPart = JSON.parse(new TextDecoder().decode(bytes.subarray(from, from + head)));
    records.push({ ...part, frame: bytes.subarray(from + head, at) });
  }
  return records;
}
