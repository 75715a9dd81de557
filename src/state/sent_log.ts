/**
 * Records which change log entries a node has sent, in one file per shard in the data directory. A node that has fallen
 * behind the stream's retention window can no longer read its messages back, and uses this record to determine which
 * entries the cluster accepted.
 */
import { closeSync, openSync, writeFileSync, writeSync } from "node:fs";
import { join } from "node:path";
import { DeferredSync } from "../runtime/atomic_file.ts";
import { renameSync, rmSync } from "../runtime/file_entries.ts";
import { PRIVATE_FILE_MODE, readBytesIfExists, readIfExists } from "../runtime/files.ts";
import type { LastAccepted } from "../wire/acceptance.ts";
import { stripFrameValues } from "../wire/frame_codec.ts";

/** The file is rotated at this size. The previous file is kept until the next rotation. */
const MAX_FILE_BYTES = 8 * 1024 * 1024;
const LENGTH_BYTES = 4;

/** Identifies one part of a batch. Stored as the JSON header of a record. */
export interface SentPart extends Pick<LastAccepted, "nonce" | "epoch"> {
  /** The number of the part's first message. Versions up to 0.9 omit it. */
  readonly first?: number;
  /** The number of the part's last message. */
  readonly number: number;
  /** True if this part completes the batch, which then takes effect. */
  readonly last: boolean;
}

export interface SentFrame extends SentPart {
  /** The frame's tables and entries, without row values. Empty for other kinds of message. */
  readonly frame: Uint8Array;
}

export class SentLog {
  /** True once this session has begun an epoch. */
  hasMarker = false;
  readonly sync: DeferredSync = new DeferredSync();
  private file: number | undefined;
  private size = 0;
  private epoch = 0;

  /** @param isNeeded returns true while a rotation could discard the records of postponed messages */
  constructor(private readonly folder: string, private readonly shard: number, private isNeeded = () => false) {}

  /**
   * Records a part before it is sent. Errors are ignored because a full disk must not block publishing. `covers`
   * notices the missing record.
   */
  append(part: SentPart, frame: Uint8Array): void {
    try {
      this.prepareFile(part.epoch);
      const record = encodeRecord(part, stripFrameValues(frame));
      writeSync(this.file!, record, 0, record.length, null);
      this.size += record.length;
      this.sync.request(this.path("log"));
    } catch {
      this.close();
    }
  }

  /** Records that an epoch is about to follow the message `after`. As in `append`, an error only makes `covers` fail. */
  recordMarker(epoch: number, after: LastAccepted | undefined): void {
    this.hasMarker = true;
    const text = `${epoch} ${after?.epoch ?? 0} ${after?.number ?? 0}\n`;
    try {
      writeFileSync(this.path("epoch"), text, { mode: PRIVATE_FILE_MODE });
      this.sync.request(this.path("epoch"), this.folder);
    } catch {
      this.close();
    }
  }

  /** Returns the parts of an epoch up to its last accepted message. */
  readAccepted(accepted: LastAccepted | undefined): SentFrame[] {
    return this.read().filter(({ nonce, epoch, number }) =>
      nonce === accepted?.nonce && epoch === accepted.epoch && number <= accepted.number
    );
  }

  /** Returns true if the log has every message that the cluster has accepted from this node after `applied`. */
  covers(applied: LastAccepted | undefined, accepted: LastAccepted | undefined): boolean {
    if (accepted === undefined) return true;
    const isSameEpoch = applied?.epoch === accepted.epoch && applied.nonce === accepted.nonce;
    if (!isSameEpoch && !this.isNextEpoch(accepted.epoch, applied)) return false;
    let covered = isSameEpoch ? applied.number : 1;
    for (const { nonce, epoch, number, first = number } of this.read()) {
      const isNext = nonce === accepted.nonce && epoch === accepted.epoch && first <= covered + 1;
      if (isNext) covered = Math.max(covered, number);
    }
    return covered >= accepted.number;
  }

  private isNextEpoch(epoch: number, applied: LastAccepted | undefined): boolean {
    const [marked, afterEpoch, afterNumber] = (readIfExists(this.path("epoch")) ?? "").split(" ").map(Number);
    return marked === epoch && afterEpoch === (applied?.epoch ?? 0) && afterNumber! <= (applied?.number ?? 0);
  }

  /** Returns true if entries were sent after the message `applied`. */
  hasChangesAfter(applied: LastAccepted | undefined): boolean {
    const { epoch = 0, number = 0 } = applied ?? {};
    return this.read().some((part) =>
      part.frame.length > 0 && (part.epoch > epoch || (part.epoch === epoch && part.number > number))
    );
  }

  /** Call it when the node's ID has changed, because its epochs then begin again. */
  remove(): void {
    this.close();
    for (const kind of ["log", "old", "epoch"] as const) rmSync(this.path(kind), { force: true });
  }

  close(): void {
    if (this.file !== undefined) closeSync(this.file);
    this.file = undefined;
  }

  /** Returns all recorded parts in order, omitting a record left incomplete by a power failure. */
  read(): SentFrame[] {
    return [this.path("old"), this.path("log")].flatMap((path) => decodeRecords(readBytesIfExists(path)));
  }

  /**
   * Opens or rotates the file. A new epoch discards the old records, because it begins only after every accepted
   * message has been read back.
   */
  private prepareFile(epoch: number): void {
    const isNewEpoch = epoch !== this.epoch;
    if (this.file !== undefined && !isNewEpoch && (this.size < MAX_FILE_BYTES || this.isNeeded())) return;
    this.close();
    if (isNewEpoch) rmSync(this.path("old"), { force: true });
    else renameSync(this.path("log"), this.path("old"));
    this.file = openSync(this.path("log"), "w", PRIVATE_FILE_MODE);
    [this.size, this.epoch] = [0, epoch];
    this.sync.request(this.path("old"), this.folder);
  }

  private path(kind: "log" | "old" | "epoch"): string {
    return join(this.folder, `sent-${this.shard}.${kind}`);
  }
}

function encodeRecord(part: SentPart, frame: Uint8Array): Uint8Array {
  const header = new TextEncoder().encode(JSON.stringify(part));
  const record = new Uint8Array(2 * LENGTH_BYTES + header.length + frame.length);
  const view = new DataView(record.buffer);
  view.setUint32(0, header.length);
  view.setUint32(LENGTH_BYTES, frame.length);
  record.set(header, 2 * LENGTH_BYTES);
  record.set(frame, 2 * LENGTH_BYTES + header.length);
  return record;
}

function decodeRecords(bytes: Uint8Array | undefined): SentFrame[] {
  const records: SentFrame[] = [];
  if (bytes === undefined) return records;
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  for (let offset = 0; offset + 2 * LENGTH_BYTES <= bytes.length;) {
    const [headerLength, frameLength] = [view.getUint32(offset), view.getUint32(offset + LENGTH_BYTES)];
    const from = offset + 2 * LENGTH_BYTES;
    offset = from + headerLength + frameLength;
    // A power failure can leave zeros or a truncated record.
    if (headerLength === 0 || offset > bytes.length) break;
    const part: SentPart = JSON.parse(new TextDecoder().decode(bytes.subarray(from, from + headerLength)));
    records.push({ ...part, frame: bytes.subarray(from + headerLength, offset) });
  }
  return records;
}
