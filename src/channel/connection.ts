/**
 * Reads and writes a socket with promises and backpressure.
 *
 * On Deno 2.6, pausing and resuming a socket can start a second reader that corrupts the data, and a batch of two writes
 * can be truncated. A connection therefore never pauses, and has one write in flight.
 */
import { Buffer } from "node:buffer";
import { connect, type NetConnectOpts } from "node:net";
import process from "node:process";
import type { Writable } from "node:stream";
import { halfClose } from "../runtime/half_close.ts";

export type SocketEvent = "readable" | "error" | "end" | "close";

/** What a connection uses of a `node:net` socket. */
export interface Socket {
  readonly writableEnded: boolean;
  readonly remoteAddress?: string | undefined;
  on(event: SocketEvent, listener: () => void): unknown;
  read(): Buffer | null;
  write(data: Buffer, onWritten: () => void): unknown;
  end(onEnded?: () => void): unknown;
  destroy(): unknown;
}

export class Connection {
  /** Data that arrived before the connection closed can still be read. */
  isClosed = false;
  /** True once the peer has finished sending. On a half-open connection, it may still be receiving. */
  hasEnded = false;
  /** Called when the connection ends or closes, possibly more than once. */
  onClose: (() => void) | undefined;
  /** True if the connection was reset or destroyed, so that its end does not mark the end of the data. */
  isBroken = false;
  /** True while a write waits for the peer. */
  isWriting = false;
  /** Counts reads and writes, so that the owner can detect a stall without a timer for each of them. */
  progress = 0;
  private isHalfClosed = false;
  private next: Buffer | undefined;
  private wakeReader: (() => void) | undefined;
  private unsent: Buffer[] = [];
  private flushed: (() => void)[] = [];

  /** @param allowsHalfOpen whether the socket was created with `allowHalfOpen` */
  constructor(private readonly socket: Socket, allowsHalfOpen = false) {
    // Reading one chunk ahead reveals the end of an idle connection.
    socket.on("readable", () => {
      this.next ??= socket.read() ?? undefined;
      if (this.next !== undefined) this.wakeReader?.();
    });
    socket.on("error", () => this.isBroken = true);
    socket.on("end", () => allowsHalfOpen ? this.markEnded() : this.markClosed());
    socket.on("close", () => this.markClosed());
  }

  /**
   * @param outlivesWrites whether to continue reading after a failed write, for a peer that may answer and close early
   * @throws the socket's error if the connection cannot be established
   */
  static open(options: NetConnectOpts, outlivesWrites = false): Promise<Connection> {
    return new Promise((resolve, reject) => {
      const socket = connect(options, () => {
        // Bun under Wine reports a refused connection as established, and then never closes it.
        if (process.platform === "win32" && !("path" in options) && socket.remoteAddress === undefined) {
          return void socket.destroy(Object.assign(new Error("connect ECONNREFUSED"), { code: "ECONNREFUSED" }));
        }
        if (!("path" in options)) socket.setNoDelay(true);
        const connection = new Connection(socket);
        if (outlivesWrites) interceptWriteErrors(socket, () => connection.isBroken = true);
        resolve(connection);
      });
      socket.once("error", reject);
    });
  }

  get remoteAddress(): string | undefined {
    return this.socket.remoteAddress;
  }

  get hasUnreadData(): boolean {
    this.next ??= this.socket.read() ?? undefined;
    return this.next !== undefined;
  }

  /** Returns the next chunk, or undefined at the end. Only one read may wait at a time. */
  async read(): Promise<Buffer | undefined> {
    for (;;) {
      const chunk: Buffer | undefined = this.next ?? this.socket.read() ?? undefined;
      this.next = undefined;
      if (chunk !== undefined) this.progress++;
      if (chunk !== undefined || this.hasEnded) return chunk;
      await new Promise<void>((resolve) => this.wakeReader = resolve);
      this.wakeReader = undefined;
    }
  }

  /** Makes the next read return `rest` first. */
  unread(rest: Buffer): void {
    if (rest.length > 0) this.next = this.next === undefined ? rest : Buffer.concat([rest, this.next]);
  }

  /** Resolves when the system has accepted the data or the connection has closed. Never rejects. */
  write(...parts: Buffer[]): Promise<void> {
    if (this.isClosed) return Promise.resolve();
    this.unsent.push(...parts);
    const written = new Promise<void>((resolve) => this.flushed.push(resolve));
    if (!this.isWriting) this.flush();
    return written;
  }

  /** Closes the connection once the data that was written has been sent. */
  end(): void {
    if (this.isClosed) return this.destroy();
    if (this.isWriting) return void this.flushed.push(() => queueMicrotask(() => this.end()));
    this.socket.end(() => this.socket.destroy());
  }

  /** Tells the peer that no more data follows, but continues to read. */
  endWriting(): void {
    if (this.isClosed || this.isHalfClosed || this.socket.writableEnded) return;
    if (this.isWriting) return void this.flushed.push(() => queueMicrotask(() => this.endWriting()));
    this.isHalfClosed = true;
    halfClose(this.socket);
  }

  destroy(): void {
    this.isBroken ||= !this.isClosed;
    this.socket.destroy();
    this.markClosed();
  }

  private flush(): void {
    const { unsent } = this;
    const waiting = this.flushed.length;
    this.unsent = [];
    this.isWriting = true;
    this.socket.write(unsent.length === 1 ? unsent[0]! : Buffer.concat(unsent), () => {
      this.isWriting = false;
      this.progress++;
      for (const resolve of this.flushed.splice(0, waiting)) resolve();
      if (this.flushed.length > 0) this.flush();
    });
  }

  private markClosed(): void {
    this.isClosed = true;
    for (const resolve of this.flushed.splice(0)) resolve();
    this.markEnded();
  }

  private markEnded(): void {
    this.hasEnded = true;
    this.wakeReader?.();
    this.onClose?.();
  }
}

/** A stream destroys itself when a write fails, and loses the data that the system has already received. */
function interceptWriteErrors(socket: Writable, onError: () => void): void {
  const write = socket._write.bind(socket);
  socket._write = (chunk, encoding, done) =>
    write(chunk, encoding, (error) => {
      if (error) onError();
      done();
    });
}
