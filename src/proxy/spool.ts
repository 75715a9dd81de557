/** Buffers a body between a fast side and a slow one, so that a slow client never holds the write lease. */
import { Buffer } from "node:buffer";
import { randomUUID } from "node:crypto";
import { type FileHandle, open, unlink } from "node:fs/promises";
import { join } from "node:path";
import { errorMessage } from "../core/errors.ts";
import { PRIVATE_FILE_MODE } from "../runtime/files.ts";
import { HttpError } from "./http.ts";

/** A body continues in a file after this many bytes. */
const MEMORY_BYTES = 64 * 1024;
/** Pieces are counted as at least this large, so that a body of tiny chunks cannot exhaust the memory. */
const MIN_PIECE_BYTES = 128;
const READ_BYTES = 256 * 1024;

/** The disk space that all spools of a proxy share. */
export interface SpoolSpace {
  readonly folder: string;
  freeBytes: number;
}

/** A queue of bytes with one writer and one reader, which may run concurrently. */
export class Spool {
  /** The number of bytes appended. */
  length = 0;
  private readonly memory: Buffer[] = [];
  private memoryBytes = 0;
  private file: Promise<FileHandle> | undefined;
  private fileBytes = 0;
  private reservedBytes = 0;
  private readOffset = 0;
  private state: "open" | "ended" | "discarded" = "open";
  private wakeReader: (() => void) | undefined;

  constructor(private readonly space: SpoolSpace) {}

  get isEnded(): boolean {
    return this.state === "ended";
  }

  /**
   * Does nothing once the spool is discarded.
   * @throws HttpError if there is no space
   */
  async append(piece: Buffer): Promise<void> {
    if (this.state !== "open") return;
    this.length += piece.length;
    this.memoryBytes += Math.max(piece.length, MIN_PIECE_BYTES);
    // A piece is a view of a larger buffer, which the copy does not keep alive.
    if (this.memoryBytes <= MEMORY_BYTES) this.memory.push(Buffer.from(piece));
    else await this.appendToFile(piece);
    this.wakeReader?.();
  }

  end(): void {
    if (this.state === "open") this.state = "ended";
    this.wakeReader?.();
  }

  /** Waits for the next piece. Returns undefined at the end, and once the spool is discarded. */
  async read(): Promise<Buffer | undefined> {
    while (this.state !== "discarded") {
      if (this.memory.length > 0) return this.memory.shift();
      if (this.readOffset < this.fileBytes) {
        const piece = Buffer.allocUnsafe(Math.min(READ_BYTES, this.fileBytes - this.readOffset));
        const { bytesRead } = await (await this.file!).read(piece, 0, piece.length, this.readOffset);
        if (bytesRead === 0) throw new Error("the spool file is shorter than what was written to it");
        this.readOffset += bytesRead;
        return piece.subarray(0, bytesRead);
      }
      if (this.state === "ended") break;
      await new Promise<void>((resolve) => this.wakeReader = resolve);
    }
    return undefined;
  }

  /** Frees the spool's space. */
  async discard(): Promise<void> {
    if (this.state === "discarded") return;
    this.state = "discarded";
    this.space.freeBytes += this.reservedBytes;
    this.wakeReader?.();
    // `append` has reported a file that could not be created.
    await this.file?.then((file) => file.close(), () => {});
  }

  private async appendToFile(piece: Buffer): Promise<void> {
    if (piece.length > this.space.freeBytes) throw new HttpError(503, "too many large bodies are being transferred");
    this.space.freeBytes -= piece.length;
    this.reservedBytes += piece.length;
    try {
      const file = await (this.file ??= createUnlinkedFile(this.space.folder));
      for (let offset = 0; offset < piece.length;) {
        offset += (await file.write(piece, offset, piece.length - offset, this.fileBytes + offset)).bytesWritten;
      }
      this.fileBytes += piece.length;
    } catch (error) {
      if (this.state !== "discarded") throw new HttpError(503, `its body cannot be stored: ${errorMessage(error)}`);
    }
  }
}

/** The file has no name, so that nothing remains if Marmot is killed. */
async function createUnlinkedFile(folder: string): Promise<FileHandle> {
  const path = join(folder, `spool-${randomUUID()}`);
  const file = await open(path, "wx+", PRIVATE_FILE_MODE);
  await unlink(path);
  return file;
}
