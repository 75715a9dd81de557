/** Connects with Bun's own API, whose connections are cheaper to open and close than those of its `node:net`. */
import type { Buffer } from "node:buffer";
import process from "node:process";
import type { Socket, SocketEvent } from "../../channel/connection.ts";

/** Under Wine, Bun reports a refused connection as established, which only `Connection.open` detects. */
export const HAS_BUN_SOCKETS: boolean = process.versions.bun !== undefined && process.platform !== "win32";

/** The part of Bun's `Socket` that this file uses. */
interface TcpConnection {
  readonly data: BunSocket;
  /** Returns the number of bytes that the system has accepted, or a negative number after a failure. */
  write(data: Buffer): number;
  setNoDelay(isEnabled: boolean): void;
  pause(): void;
  resume(): void;
  shutdown(): void;
  close(): void;
}

declare const Bun: {
  connect(
    options: { hostname: string; port: number; allowHalfOpen: boolean; data: BunSocket; socket: typeof HANDLERS },
  ): Promise<TcpConnection>;
};

const HANDLERS = {
  open: (connection: TcpConnection): void => connection.data.handleOpen(connection),
  data: ({ data }: TcpConnection, chunk: Buffer): void => data.handleChunk(chunk),
  drain: ({ data }: TcpConnection): void => data.flush(),
  end: ({ data }: TcpConnection): void => data.destroy(),
  close: ({ data }: TcpConnection, error?: Error): void => data.handleClose(error),
  error: ({ data }: TcpConnection, error: Error): void => data.handleClose(error),
};

/** @param address an IP address */
export async function connectBunSocket(address: string, port: number): Promise<Socket> {
  const socket = new BunSocket();
  await Bun.connect({ hostname: address, port, allowHalfOpen: true, data: socket, socket: HANDLERS });
  return socket;
}

/** Resembles a `node:net` socket with one listener for each event. It continues to read after a failed write. */
class BunSocket implements Socket {
  writableEnded = false;
  private connection: TcpConnection | undefined;
  private readonly listeners: Partial<Record<SocketEvent, () => void>> = {};
  /** The connection is paused until these have been read. */
  private readonly chunks: Buffer[] = [];
  private unsent: { data: Buffer; readonly onWritten: () => void } | undefined;
  private isPaused = false;
  private hasFailed = false;
  private isClosed = false;

  /** A listener also learns of an earlier failure or close, because Bun receives as soon as it has connected. */
  on(event: SocketEvent, listener: () => void): void {
    this.listeners[event] = listener;
    if ((event === "error" && this.hasFailed) || (event === "close" && this.isClosed)) listener();
  }

  read(): Buffer | null {
    const chunk = this.chunks.shift() ?? null;
    if (this.isPaused && this.chunks.length === 0) {
      this.isPaused = false;
      this.connection?.resume();
    }
    return chunk;
  }

  /** Only one write may be in flight. */
  write(data: Buffer, onWritten: () => void): void {
    this.unsent = { data, onWritten };
    this.flush();
  }

  end(onEnded?: () => void): void {
    this.writableEnded = true;
    this.connection?.shutdown();
    onEnded?.();
  }

  destroy(): void {
    if (this.isClosed) return;
    const { connection } = this;
    this.isClosed = true;
    this.connection = undefined;
    connection?.close();
    this.listeners.close?.();
    this.flush();
  }

  handleOpen(connection: TcpConnection): void {
    this.connection = connection;
    connection.setNoDelay(true);
  }

  handleChunk(chunk: Buffer): void {
    this.chunks.push(chunk);
    this.listeners.readable?.();
    if (this.chunks.length === 0 || this.isPaused) return;
    this.isPaused = true;
    this.connection?.pause();
  }

  handleClose(error: Error | undefined): void {
    if (error !== undefined) this.reportError();
    this.destroy();
  }

  flush(): void {
    const { unsent } = this;
    if (unsent === undefined) return;
    const sent = this.connection?.write(unsent.data) ?? -1;
    // A failed write can close the connection, which has then completed the write.
    if (this.unsent !== unsent) return;
    if (sent >= 0 && sent < unsent.data.length) {
      unsent.data = unsent.data.subarray(sent);
      return;
    }
    if (sent < 0) this.reportError();
    this.unsent = undefined;
    unsent.onWritten();
  }

  /** Closing the connection interrupts its operations, which is no failure. */
  private reportError(): void {
    if (this.isClosed) return;
    this.hasFailed = true;
    this.listeners.error?.();
  }
}
