/**
 * Compresses, decompresses and hashes snapshot chunks in worker threads. Deno compresses on the calling thread, so
 * doing this on the main thread would stall replication.
 */
import { availableParallelism } from "node:os";
import { constants, type ZstdOptions } from "node:zlib";
import { WorkerThread } from "../sqlite/driver/worker_thread.ts";
import type { Chunk } from "./manifest.ts";

/** Level 2 takes a third of the time of level 3 and produces 3% more output. */
const COMPRESSION_LEVEL = 2;
/** Additional threads would only wait for the disk. */
const MAX_THREADS = 4;
/** Extra room in the output buffer, so that even incompressible data fits and needs no concatenation. */
const OUTPUT_SLACK_BYTES = 64 * 1024;
/** Syncing periodically overlaps disk writes with downloads and shortens the final sync. */
const CHUNKS_PER_SYNC = 8;

interface FileLocation {
  readonly path: string;
  /** Byte offset of the chunk in the file. */
  readonly at: number;
}

interface CompressJob extends FileLocation {
  readonly bytes: number;
  readonly options: ZstdOptions;
}

interface CompressedChunk {
  readonly digest: string;
  /** The first `length` bytes are the compressed chunk. */
  readonly data: ArrayBuffer;
  readonly length: number;
}

interface DecompressJob extends FileLocation, Chunk {
  /** The compressed chunk. If omitted, the worker only checks whether the file already contains the chunk. */
  readonly data?: ArrayBuffer;
  readonly options?: ZstdOptions;
  /** Whether to sync the file after writing. */
  readonly isSynced: boolean;
}

/** A pool of threads that run the same function. Jobs are assigned round-robin. */
class ThreadPool<Data, Result> implements AsyncDisposable {
  private readonly threads: WorkerThread<Data, Result>[];
  private next = 0;

  constructor(count: number, work: (data: Data) => Result, niceness?: number) {
    this.threads = Array.from({ length: count }, () => new WorkerThread(work, niceness));
  }

  run(data: Data, signal?: AbortSignal): Promise<Result> {
    return this.threads[this.next++ % this.threads.length]!.run(data, signal);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.threads.map((thread) => thread[Symbol.asyncDispose]()));
  }
}

const chooseThreadCount = (concurrency: number) =>
  Math.max(1, Math.min(concurrency, availableParallelism(), MAX_THREADS));

/** Reads chunks from a file and compresses them. */
export class ChunkCompressor implements AsyncDisposable {
  private readonly threads: ThreadPool<CompressJob, CompressedChunk>;

  constructor(private readonly path: string, concurrency: number) {
    this.threads = new ThreadPool(chooseThreadCount(concurrency), packPiece);
  }

  /** Returns the compressed chunk and its digest. The caller must release `data` with `releaseBuffer`. */
  async compress(offset: number, bytes: number, signal: AbortSignal): Promise<{ digest: string; data: Uint8Array }> {
    const params = { [constants.ZSTD_c_compressionLevel]: COMPRESSION_LEVEL, [constants.ZSTD_c_checksumFlag]: 1 };
    const options = { params, chunkSize: bytes + OUTPUT_SLACK_BYTES };
    const { digest, data, length } = await this.threads.run({ path: this.path, at: offset, bytes, options }, signal);
    return { digest, data: new Uint8Array(data, 0, length) };
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.threads[Symbol.asyncDispose]();
  }
}

/** Decompresses chunks and writes them to their offsets in a file. */
export class ChunkWriter implements AsyncDisposable {
  private readonly threads: ThreadPool<DecompressJob, boolean>;
  private written = 0;

  constructor(private readonly path: string, concurrency: number) {
    // Use normal priority, because the application may be unable to start until the restore finishes.
    this.threads = new ThreadPool(chooseThreadCount(concurrency), unpackPiece, 0);
  }

  /** Returns whether the file already contains the chunk. */
  hasChunk(offset: number, chunk: Chunk, signal: AbortSignal): Promise<boolean> {
    return this.threads.run({ path: this.path, at: offset, ...chunk, isSynced: false }, signal);
  }

  /**
   * Verifies and writes a chunk. This cannot be aborted, so a downloaded chunk never has to be downloaded again.
   * @param compressed The buffer may be transferred to the worker, so the caller must not use it afterward.
   * @returns False if the chunk is damaged, in which case nothing is written.
   */
  write(offset: number, chunk: Chunk, compressed: Uint8Array): Promise<boolean> {
    const { buffer, byteLength } = compressed;
    const ownsBuffer = buffer instanceof ArrayBuffer && buffer.byteLength === byteLength;
    const data = ownsBuffer ? buffer : new Uint8Array(compressed).buffer;
    const isSynced = ++this.written % CHUNKS_PER_SYNC === 0;
    const options = { maxOutputLength: chunk.bytes, chunkSize: chunk.bytes + OUTPUT_SLACK_BYTES };
    return this.threads.run({ path: this.path, at: offset, ...chunk, data, options, isSynced });
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.threads[Symbol.asyncDispose]();
  }
}

/** Frees a buffer immediately. The garbage collector would let 64 MB accumulate in each thread. */
export function releaseBuffer({ buffer }: Uint8Array): void {
  if (buffer instanceof ArrayBuffer) buffer.transfer(0);
}

/** Reads, hashes and compresses a chunk. Runs in a `WorkerThread`, so it must be self-contained. */
function packPiece({ path, at, bytes, options }: CompressJob): CompressedChunk {
  const { openSync, readSync, closeSync } = globalThis.process.getBuiltinModule("node:fs");
  const { zstdCompressSync } = globalThis.process.getBuiltinModule("node:zlib");
  const { createHash } = globalThis.process.getBuiltinModule("node:crypto");
  const content = new Uint8Array(bytes);
  const file = openSync(path, "r");
  try {
    for (let done = 0; done < bytes;) {
      const read = readSync(file, content, done, bytes - done, at + done);
      if (read === 0) throw new Error("the file was truncated while it was being read");
      done += read;
    }
    const digest = createHash("sha256").update(content).digest("hex");
    const { buffer, byteOffset, length } = zstdCompressSync(content, options);
    const data = byteOffset === 0 ? buffer : buffer.slice(byteOffset);
    return { digest, data, length };
  } finally {
    closeSync(file);
    // Free the buffer immediately; see releaseBuffer.
    content.buffer.transfer(0);
  }
}

/** Verifies a chunk and, if `data` is set, writes it. Runs in a `WorkerThread`, so it must be self-contained. */
function unpackPiece({ path, at, bytes, digest, data, options, isSynced }: DecompressJob): boolean {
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
    // Free the buffers immediately; see releaseBuffer.
    content.buffer.transfer(0);
    data?.transfer(0);
  }
}
