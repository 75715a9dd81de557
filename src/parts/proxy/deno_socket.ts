/**
 * Connects with Deno's own API, whose connections are cheaper to open and close than those of its `node:net`.
 *
 * Use it only to send a few kilobytes. Deno 2.6 keeps a closed connection open while a write waits for the peer.
 */
import { Buffer } from "node:buffer";
import process from "node:process";
import type { SocketEvent } from "../../channel/connection.ts";
import type { NativeConnection } from "../../runtime/tls_interface.ts";

export const HAS_DENO_SOCKETS: boolean = process.versions.deno !== undefined;

const BUFFER_BYTES = 65_536;
const MAX_SPARE_BUFFERS = 16;
/** The read buffers of closed sockets. */
const spareBuffers: Uint8Array<ArrayBuffer>[] = [];

/** The part of `Deno.TcpConn` that the socket uses. */
interface TcpConnection extends Pick<NativeConnection, "read" | "write" | "closeWrite"> {
  close(): void;
}

/** @param address an IP address, because Deno would try only the first address of a name */
export async function connectDenoSocket(address: string, port: number): Promise<DenoSocket> {
  const connection = await Deno.connect({ hostname: address, port });
  connection.setNoDelay(true);
  return new DenoSocket(connection);
}

/** Resembles a `node:net` socket with one listener for each event. It continues to read after a failed write. */
export class DenoSocket {
  writableEnded = false;
  private readonly listeners: Partial<Record<SocketEvent, () => void>> = {};
  private readonly buffer = spareBuffers.pop() ?? new Uint8Array(BUFFER_BYTES);
  /** Nothing more is received until this has been read. */
  private chunk: Buffer | null = null;
  private isClosed = false;

  constructor(private readonly connection: TcpConnection) {}

  /** The listener for "readable" starts the reception. Add the other ones in the same turn of the event loop. */
  on(event: SocketEvent, listener: () => void): void {
    this.listeners[event] = listener;
    if (event === "readable") void this.receive();
  }

  read(): Buffer | null {
    const { chunk } = this;
    this.chunk = null;
    if (chunk !== null && !this.isClosed) void this.receive();
    return chunk;
  }

  async write(data: Buffer, onWritten: () => void): Promise<void> {
    try {
      let sent = await this.connection.write(data);
      while (sent < data.length) sent += await this.connection.write(data.subarray(sent));
    } catch {
      this.reportError();
    }
    onWritten();
  }

  end(onEnded?: () => void): void {
    this.writableEnded = true;
    void this.connection.closeWrite().catch(() => this.reportError()).then(onEnded);
  }

  destroy(): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.connection.close();
    this.listeners.close?.();
  }

  private async receive(): Promise<void> {
    let length: number | null = null;
    try {
      length = await this.connection.read(this.buffer);
    } catch {
      this.reportError();
    }
    if (length === null || this.isClosed) {
      if (spareBuffers.length < MAX_SPARE_BUFFERS) spareBuffers.push(this.buffer);
      return this.destroy();
    }
    this.chunk = Buffer.from(this.buffer.buffer.slice(0, length));
    this.listeners.readable?.();
  }

  /** Closing the connection interrupts its operations, which is no failure. */
  private reportError(): void {
    if (!this.isClosed) this.listeners.error?.();
  }
}
