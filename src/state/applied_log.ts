/**
 * Records which changes a node has applied, so that it recognizes those that a restored node publishes a second time.
 * Each transaction adds a line: the sequence and time of the old cursor, the time of the new one, and the change IDs.
 */
import { Buffer } from "node:buffer";
import { closeSync, fstatSync, openSync, writeSync } from "node:fs";
import { join } from "node:path";
import { SLOW_WRITE_DELAY_MS } from "../core/defaults.ts";
import { sum } from "../core/numbers.ts";
import { DeferredSync } from "../runtime/atomic_file.ts";
import { renameSync } from "../runtime/file_entries.ts";
import { PRIVATE_FILE_MODE, readIfExists } from "../runtime/files.ts";
import type { Cursor } from "../sqlite/metadata/cursors.ts";
import { type Change, OP_INSERT } from "../wire/change.ts";
import { unmarkStamp } from "../wire/id_origin.ts";

/** The file is rotated at this size. The previous file is kept until the next rotation. */
const MAX_FILE_BYTES = 8 * 1024 * 1024;
/** A line that a power failure has cut off lacks the semicolon. */
const LINE = /^(\d+) ([\d.]+) ([\d.]+) ([\w+/=]*);/gm;

export function identifyChange({ op, seq, stamp }: Change): bigint {
  return (op === OP_INSERT ? unmarkStamp(stamp) : stamp) ^ BigInt(seq);
}

export class AppliedLog {
  readonly sync: DeferredSync = new DeferredSync(SLOW_WRITE_DELAY_MS);
  private readonly paths: readonly [old: string, current: string];
  private file: number | undefined;
  private size = 0;

  constructor(private readonly folder: string, shard: number) {
    this.paths = [join(folder, `applied-${shard}.old`), join(folder, `applied-${shard}.log`)];
  }

  /** A full disk or a huge transaction leaves a gap, which `read` notices. */
  append(from: Cursor, to: Cursor, ids: readonly BigInt64Array[]): void {
    if (sum(ids.map(({ byteLength }) => byteLength)) > MAX_FILE_BYTES) return;
    const encoded = Buffer.concat(ids.map(({ buffer }) => new Uint8Array(buffer))).toString("base64");
    const [line, [old, current]] = [`\n${from.sequence} ${from.time} ${to.time} ${encoded};`, this.paths];
    try {
      if (this.file === undefined) {
        this.file = openSync(current, "a", PRIVATE_FILE_MODE);
        this.size = fstatSync(this.file).size;
        this.sync.request(this.folder);
      }
      this.size += writeSync(this.file, Buffer.from(line, "latin1"));
      this.sync.request(current);
      if (this.size < MAX_FILE_BYTES) return;
      this.close();
      renameSync(current, old);
      this.sync.request(old, this.folder);
    } catch {
      this.close();
    }
  }

  close(): void {
    if (this.file !== undefined) closeSync(this.file);
    this.file = undefined;
  }

  /** Returns true if the last recorded transaction went beyond the cursor. */
  isAheadOf(cursor: Cursor): boolean {
    const text = readIfExists(this.paths[1]) ?? "";
    const [line] = text.slice(text.lastIndexOf("\n")).matchAll(LINE);
    return line !== undefined && Number(line[1]) >= cursor.sequence && Number(line[3]) > cursor.time;
  }

  /** Returns the changes up to the cursor, and the sequence after which none is missing. */
  read(cursor: Cursor): { ids: ReadonlySet<bigint>; completeAfter: number } {
    const ids = new Set<bigint>();
    let { sequence: completeAfter, time } = cursor;
    const lines = this.paths.flatMap((path) => [...(readIfExists(path) ?? "").matchAll(LINE)]);
    for (const [, sequence, from, to, encoded] of lines.reverse()) {
      // The database may be older than this file.
      if (Number(to) > cursor.time) continue;
      if (Number(from) <= time && time <= Number(to)) [completeAfter, time] = [Number(sequence), Number(from)];
      for (const id of new BigInt64Array(Uint8Array.from(Buffer.from(encoded!, "base64")).buffer)) ids.add(id);
    }
    return { ids, completeAfter };
  }
}
