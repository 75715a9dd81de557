/** Holds the messages behind a full queue in a temporary file, so that a node can read on without applying. */
import { Buffer } from "node:buffer";
import { closeSync, openSync, readSync, writeSync } from "node:fs";
import type { StreamMessage } from "../../core/change_stream_interface.ts";
import { assertInvariant } from "../../core/errors.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { PRIVATE_FILE_MODE } from "../../runtime/files.ts";
import type { Acceptance, Delivery } from "../../wire/acceptance.ts";
import { decodeMessage } from "../../wire/message_codec.ts";

/** A message's sequence, time and length. */
const HEADER_FIELDS = 3;

export interface OverflowRule {
  readonly path: string;
  readonly mayWait: (delivery: Delivery) => boolean;
}

export class Overflow {
  /** False once a message needs a commit. */
  mayWait = true;
  lastSequence = 0;
  private readonly file: number;
  private start = 0;
  private end = 0;

  /** @param acceptance a copy of the state at the end of the queue */
  constructor(private readonly rule: OverflowRule, readonly acceptance: Acceptance) {
    this.file = openSync(rule.path, "w+", PRIVATE_FILE_MODE);
    rmSync(rule.path);
  }

  get bytes(): number {
    return this.end - this.start;
  }

  add(messages: readonly StreamMessage[]): void {
    for (const { sequence, time, data } of messages) {
      const record = Buffer.concat([new Uint8Array(Float64Array.of(sequence, time, data.length).buffer), data]);
      if (writeSync(this.file, record, 0, record.length, this.end) < record.length) throw new Error("the disk is full");
      [this.end, this.lastSequence] = [this.end + record.length, sequence];
      if (!this.mayWait) continue;
      const message = decodeMessage(data);
      this.mayWait = this.rule.mayWait({ sequence, time, data, message, verdict: this.acceptance.accept(message) });
    }
  }

  /** Removes the oldest messages, up to about `maxBytes`. */
  take(maxBytes: number): StreamMessage[] {
    const messages: StreamMessage[] = [];
    for (const limit = Math.min(this.end, this.start + maxBytes); this.start < limit;) {
      const [sequence, time, length] = new Float64Array(
        this.read(HEADER_FIELDS * Float64Array.BYTES_PER_ELEMENT).buffer,
      );
      messages.push({ sequence: sequence!, time: time!, data: this.read(length!) });
    }
    return messages;
  }

  close(): void {
    closeSync(this.file);
  }

  private read(length: number): Uint8Array {
    const bytes = new Uint8Array(length);
    assertInvariant(readSync(this.file, bytes, 0, length, this.start) === length, "an overflow has whole messages");
    this.start += length;
    return bytes;
  }
}
