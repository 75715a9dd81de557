/** Simulates a slow network with a TCP proxy that limits the bandwidth to a local port in each direction. */
import { connect, createServer, type Socket } from "node:net";

const TICK_MS = 20;
const MAX_BUFFERED_BYTES = 64 * 1024;

export class SlowLink implements AsyncDisposable {
  readonly #sockets = new Set<Socket>();
  readonly #server = createServer((client) => this.#forward(client, connect(this.target, "127.0.0.1")));
  #blackholed = new Set<Socket>();
  #onForwarded: ((bytes: number) => void) | undefined;
  #connectionCount = 0;

  private constructor(private readonly target: number, private readonly bytesPerSecond: number) {}

  static async to(target: number, bytesPerSecond: number): Promise<SlowLink> {
    const link = new SlowLink(target, bytesPerSecond);
    await new Promise<void>((resolve) => link.#server.listen(0, "127.0.0.1", resolve));
    return link;
  }

  get port(): number {
    const address = this.#server.address();
    return typeof address === "object" ? address?.port ?? 0 : 0;
  }

  get url(): string {
    return `nats://127.0.0.1:${this.port}`;
  }

  /** The number of connections accepted so far, including closed ones. */
  get connectionCount(): number {
    return this.#connectionCount;
  }

  /**
   * Waits until the link has forwarded another `bytes`, counting both directions. Rejects if `transfer` settles first.
   * Only one call may be pending at a time.
   */
  async waitForBytes(bytes: number, transfer: Promise<unknown>): Promise<void> {
    let remaining = bytes;
    try {
      await new Promise<void>((resolve, reject) => {
        this.#onForwarded = (forwarded) => {
          remaining -= forwarded;
          if (remaining <= 0) resolve();
        };
        transfer.then(() => reject(new Error(`The transfer ended before ${bytes} bytes were forwarded.`)), reject);
      });
    } finally {
      this.#onForwarded = undefined;
    }
  }

  /** Closes all current connections. */
  cut(): void {
    for (const socket of this.#sockets) socket.destroy();
  }

  /** Stops forwarding on all current connections without closing them. New connections are not affected. */
  blackhole(): void {
    this.#blackholed = new Set(this.#sockets);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const socket of this.#sockets) socket.destroy();
    await new Promise((resolve) => this.#server.close(resolve));
  }

  #forward(one: Socket, other: Socket): void {
    this.#connectionCount++;
    for (const [from, to] of [[one, other], [other, one]] as const) {
      this.#sockets.add(from);
      from.setNoDelay(true);
      let buffered = Buffer.alloc(0);
      from.on("data", (bytes) => {
        buffered = Buffer.concat([buffered, bytes as Buffer]);
        if (buffered.length > MAX_BUFFERED_BYTES) from.pause();
      });
      const timer = setInterval(() => {
        if (this.#blackholed.has(from)) return from.pause();
        const chunk = buffered.subarray(0, this.bytesPerSecond * TICK_MS / 1_000);
        buffered = buffered.subarray(chunk.length);
        if (chunk.length > 0) to.write(chunk);
        this.#onForwarded?.(chunk.length);
        if (buffered.length < MAX_BUFFERED_BYTES) from.resume();
      }, TICK_MS);
      from.on("error", () => {/* A "close" event follows. */});
      from.on("close", () => {
        clearInterval(timer);
        this.#sockets.delete(from);
        if (!this.#blackholed.has(from)) to.destroy();
      });
    }
  }
}
