/** Buffers a body between a fast side and a slow one, so that a slow client never holds the write lease. */
import { Buffer } from "node:buffer";
import { randomUUID } from "node:crypto";
import { type FileHandle, open } from "node:fs/promises";
import { join } from "node:path";
import { Alarm } from "../../core/async.ts";
import { rm } from "../../runtime/file_entries.ts";
import { PRIVATE_FILE_MODE } from "../../runtime/files.ts";
import { readFreeBytes } from "../../runtime/free_space.ts";
import { HttpError } from "./http.ts";
import { hasLittleMemory } from "../../runtime/memory_limit.ts";
import { collectBuffers } from "../../runtime/buffer_collector.ts";

/** A body continues in a file after this many bytes. */
const MEMORY_BYTES = 64 * 1024;
/** Pieces are counted as at least this large, so that a body of tiny chunks cannot exhaust the memory. */
const MIN_PIECE_BYTES = 128;
const READ_BYTES = 256 * 1024;
/** The free space that spools always leave for the database. */
const RESERVE_BYTES = 16 * 1024 ** 2;

/** The disk space that all spools of a proxy share. They take at most half of what the database could use. */
export class SpoolSpace {
  usedBytes = 0;

  constructor(readonly folder: string, private readonly maxBytes: number) {}

  /** @throws HttpError (503) if this many more bytes do not fit */
  require(bytes: number): void {
    const total = this.usedBytes + bytes;
    if (total > this.maxBytes) throw new HttpError(503, "too many large bodies are being transferred");
    if (readFreeBytes(this.folder) - bytes < Math.max(RESERVE_BYTES, total)) {
      throw new HttpError(503, "this node has too little disk space for its body");
    }
  }
}

/** A queue of bytes with one writer and one reader, which may run concurrently. */
export class Spool {
  /** The number of bytes appended. */
  length = 0;
  private readonly memory: Buffer[] = [];
  private memoryBytes = 0;
  private file: Promise<FileHandle> | undefined;
  /** On Deno 2.6, concurrent operations on one file move each other's offset, so they take turns. */
  private lastOperation: Promise<unknown> = Promise.resolve();
  private fileBytes = 0;
  private reservedBytes = 0;
  private readOffset = 0;
  private state: "open" | "ended" | "discarded" = "open";
  private last: Buffer | undefined;
  private emptied: Alarm | undefined;
  private wakeReader: (() => void) | undefined;

  constructor(private readonly space: SpoolSpace) {}

  /** True if everything has been read. The next piece then needs no disk space. */
  get isEmpty(): boolean {
    return this.state === "discarded" || (this.memory.length === 0 && this.readOffset === this.fileBytes);
  }

  /** @throws HttpError (503) if a body of this length does not fit at present */
  requireSpace(bytes: number): void {
    if (bytes > MEMORY_BYTES) this.space.require(bytes);
  }

  /**
   * Does nothing once the spool is discarded.
   * @throws HttpError if there is no space, in which case nothing is appended
   */
  async append(piece: Buffer): Promise<void> {
    if (this.state !== "open") return;
    const { isEmpty } = this;
    if (isEmpty) this.memoryBytes = this.readOffset = this.fileBytes = 0;
    this.memoryBytes += Math.max(piece.length, MIN_PIECE_BYTES);
    // A piece is a view of a larger buffer, which the copy does not keep alive.
    if (isEmpty || this.memoryBytes <= MEMORY_BYTES) this.memory.push(Buffer.from(piece));
    else await this.appendToFile(piece);
    this.length += piece.length;
    if (hasLittleMemory()) collectBuffers(piece.length);
    this.wakeReader?.();
  }

  /** Resolves once the spool is empty or the signal is aborted. */
  async waitUntilEmpty(signal: AbortSignal): Promise<void> {
    while (!this.isEmpty && !signal.aborted) await (this.emptied ??= new Alarm()).nextUnlessAborted(signal);
  }

  /** @param last a final piece, which stays in memory */
  end(last?: Buffer): void {
    this.last = last;
    if (this.state === "open") this.state = "ended";
    this.wakeReader?.();
  }

  /** Waits for the next piece. Returns undefined at the end, and once the spool is discarded. */
  async read(): Promise<Buffer | undefined> {
    while (this.state !== "discarded") {
      if (this.memory.length > 0) return this.memory.shift();
      if (this.readOffset < this.fileBytes) {
        const piece = await this.readFile(this.readOffset);
        this.readOffset += piece.length;
        return piece;
      }
      if (this.state === "ended") {
        const { last } = this;
        this.last = undefined;
        return last;
      }
      this.emptied?.ring();
      await new Promise<void>((resolve) => this.wakeReader = resolve);
    }
    return undefined;
  }

  /** Yields the appended pieces of an ended spool without consuming them. */
  async *peek(): AsyncGenerator<Buffer> {
    yield* this.memory;
    for (let offset = this.readOffset, piece; offset < this.fileBytes; offset += piece.length) {
      yield piece = await this.readFile(offset);
    }
  }

  /** Frees the spool's space. */
  async discard(): Promise<void> {
    if (this.state === "discarded") return;
    this.state = "discarded";
    this.space.usedBytes -= this.reservedBytes;
    this.wakeReader?.();
    this.emptied?.ring();
    await this.lastOperation;
    // `append` has reported a file that could not be created.
    await this.file?.then((file) => file.close(), () => {});
  }

  private async readFile(offset: number): Promise<Buffer> {
    const piece = Buffer.allocUnsafe(Math.min(READ_BYTES, this.fileBytes - offset));
    const { bytesRead } = await this.useFile((file) => file.read(piece, 0, piece.length, offset));
    if (bytesRead === 0) throw new Error("the spool file is shorter than what was written to it");
    if (hasLittleMemory()) collectBuffers(bytesRead);
    return piece.subarray(0, bytesRead);
  }

  private async appendToFile(piece: Buffer): Promise<void> {
    const growth = Math.max(0, this.fileBytes + piece.length - this.reservedBytes);
    if (growth > 0) this.space.require(growth);
    this.space.usedBytes += growth;
    this.reservedBytes += growth;
    try {
      await this.useFile(async (file) => {
        for (let offset = 0; offset < piece.length;) {
          offset += (await file.write(piece, offset, piece.length - offset, this.fileBytes + offset)).bytesWritten;
        }
      });
      this.fileBytes += piece.length;
    } catch (cause) {
      if (this.state !== "discarded") throw new HttpError(503, "its body cannot be stored", { cause });
    }
  }

  private useFile<T>(operation: (file: FileHandle) => Promise<T>): Promise<T> {
    const result = this.lastOperation.then(() => this.file ??= createUnlinkedFile(this.space.folder)).then(operation);
    this.lastOperation = Promise.allSettled([result]);
    return result;
  }
}

/** The file has no name, so that nothing remains if Marmot is killed. */
async function createUnlinkedFile(folder: string): Promise<FileHandle> {
  const path = join(folder, `spool-${randomUUID()}`);
  const file = await open(path, "wx+", PRIVATE_FILE_MODE);
  await rm(path);
  return file;
}
