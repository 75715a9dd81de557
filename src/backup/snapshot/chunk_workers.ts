/**
 * What is done to each piece of a database file, in threads: Deno compresses on the thread that asks for it, and one that ran a node
 * would replicate nothing meanwhile.
 */
import { availableParallelism } from "node:os";
import { constants, type ZstdOptions } from "node:zlib";
import { Thread } from "../../sqlite/driver/worker_thread.ts";
import type { Piece } from "./manifest.ts";

/** A third of the time that level 3 takes, for 3 % more bytes */
const LEVEL = 2;
/** More of them wait for the disk */
const MOST_THREADS = 4;
/** Room behind a piece, for what does not compress, too: with less, the result is put together from several parts */
const ROOM_BYTES = 64 * 1024;
/** Written pieces reach the disk while others are fetched, and the end need not wait for all */
const SYNC_EVERY = 8;

interface Place {
  readonly path: string;
  readonly at: number;
}

interface Packing extends Place {
  readonly bytes: number;
  readonly options: ZstdOptions;
}

interface Packed {
  readonly digest: string;
  /** compressed, at its beginning */
  readonly data: ArrayBuffer;
  readonly length: number;
}

interface Unpacking extends Place, Piece {
  /** compressed; left out to look whether the file has it already */
  readonly data?: ArrayBuffer;
  readonly options?: ZstdOptions;
  /** the disk is waited for */
  readonly isSynced: boolean;
}

/** So many threads that do the same, each for whoever comes next. */
class Threads<Data, Result> implements AsyncDisposable {
  private readonly threads: Thread<Data, Result>[];
  private next = 0;

  constructor(count: number, work: (data: Data) => Result, niceness?: number) {
    this.threads = Array.from({ length: count }, () => new Thread(work, niceness));
  }

  run(data: Data, signal?: AbortSignal): Promise<Result> {
    return this.threads[this.next++ % this.threads.length]!.run(data, signal);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.threads.map((thread) => thread[Symbol.asyncDispose]()));
  }
}

const threadsFor = (pieces: number) => Math.max(1, Math.min(pieces, availableParallelism(), MOST_THREADS));

/** Reads pieces of a file, and compresses them. */
export class Packer implements AsyncDisposable {
  private readonly threads: Threads<Packing, Packed>;

  constructor(private readonly path: string, atOnce: number) {
    this.threads = new Threads(threadsFor(atOnce), packPiece);
  }

  /** @returns the piece, compressed, and its digest. Whoever gets it calls `free` */
  async pack(at: number, bytes: number, signal: AbortSignal): Promise<{ digest: string; data: Uint8Array }> {
    const params = { [constants.ZSTD_c_compressionLevel]: LEVEL, [constants.ZSTD_c_checksumFlag]: 1 };
    const options = { params, chunkSize: bytes + ROOM_BYTES };
    const { digest, data, length } = await this.threads.run({ path: this.path, at, bytes, options }, signal);
    return { digest, data: new Uint8Array(data, 0, length) };
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.threads[Symbol.asyncDispose]();
  }
}

/** Writes pieces to their places in a file. */
export class Unpacker implements AsyncDisposable {
  private readonly threads: Threads<Unpacking, boolean>;
  private written = 0;

  constructor(private readonly path: string, atOnce: number) {
    // somebody waits for it, and there may be no application without it
    this.threads = new Threads(threadsFor(atOnce), unpackPiece, 0);
  }

  /** Whether the file has this piece already. */
  isThere(at: number, piece: Piece, signal: AbortSignal): Promise<boolean> {
    return this.threads.run({ path: this.path, at, ...piece, isSynced: false }, signal);
  }

  /**
   * Not to be stopped: what was fetched need not be fetched again.
   * @param compressed is of no use to the caller afterwards
   * @returns false for what is damaged: nothing is written then
   */
  write(at: number, piece: Piece, compressed: Uint8Array): Promise<boolean> {
    const { buffer, byteLength } = compressed;
    const isAlone = buffer instanceof ArrayBuffer && buffer.byteLength === byteLength;
    const data = isAlone ? buffer : new Uint8Array(compressed).buffer;
    const isSynced = ++this.written % SYNC_EVERY === 0;
    const options = { maxOutputLength: piece.bytes, chunkSize: piece.bytes + ROOM_BYTES };
    return this.threads.run({ path: this.path, at, ...piece, data, options, isSynced });
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.threads[Symbol.asyncDispose]();
  }
}

/** Gives memory back at once. The garbage collector would let 64 MB come together, in each thread. */
export function free({ buffer }: Uint8Array): void {
  if (buffer instanceof ArrayBuffer) buffer.transfer(0);
}

/** Runs in a thread: see Thread. */
function packPiece({ path, at, bytes, options }: Packing): Packed {
  const { openSync, readSync, closeSync } = globalThis.process.getBuiltinModule("node:fs");
  const { zstdCompressSync } = globalThis.process.getBuiltinModule("node:zlib");
  const { createHash } = globalThis.process.getBuiltinModule("node:crypto");
  const content = new Uint8Array(bytes);
  const file = openSync(path, "r");
  try {
    for (let done = 0; done < bytes;) {
      const read = readSync(file, content, done, bytes - done, at + done);
      if (read === 0) throw new Error("the file has become shorter");
      done += read;
    }
    const digest = createHash("sha256").update(content).digest("hex");
    const { buffer, byteOffset, length } = zstdCompressSync(content, options);
    const data = byteOffset === 0 ? buffer : buffer.slice(byteOffset);
    return { digest, data, length };
  } finally {
    closeSync(file);
    // at once: see free
    content.buffer.transfer(0);
  }
}

/** Runs in a thread: see Thread. */
function unpackPiece({ path, at, bytes, digest, data, options, isSynced }: Unpacking): boolean {
  const { openSync, readSync, writeSync, fdatasyncSync, closeSync } = globalThis.process.getBuiltinModule("node:fs");
  const { zstdDecompressSync } = globalThis.process.getBuiltinModule("node:zlib");
  const { createHash } = globalThis.process.getBuiltinModule("node:crypto");
  const file = openSync(path, "r+");
  let content = new Uint8Array();
  try {
    if (data === undefined) {
      content = new Uint8Array(bytes);
      for (let done = 0; done < bytes;) {
        const read = readSync(file, content, done, bytes - done, at + done);
        if (read === 0) return false;
        done += read;
      }
    } else {
      try {
        content = zstdDecompressSync(new Uint8Array(data), options);
      } catch {
        return false;
      }
    }
    if (createHash("sha256").update(content).digest("hex") !== digest) return false;
    if (data === undefined) return true;
    for (let done = 0; done < bytes;) done += writeSync(file, content, done, bytes - done, at + done);
    if (isSynced) fdatasyncSync(file);
    return true;
  } finally {
    closeSync(file);
    // at once: see free
    content.buffer.transfer(0);
    data?.transfer(0);
  }
}
