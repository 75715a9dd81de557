/** Simulates an unreliable network link between two programs with TCP proxies that delay, limit, stall or drop data. */
import { connect, createServer, type Server, type Socket } from "node:net";

/** The number of bytes that a delayed or stalled direction buffers before it applies backpressure. */
const MAX_BUFFERED_BYTES = 4 * 1024 * 1024;
/** With limited bandwidth, the buffer is that of a small router, and data is forwarded in packets. */
const MAX_THROTTLED_BYTES = 64 * 1024;
const PACKET_BYTES = 1_400;
/** Late timers are made up for by sending packets that were due up to this long ago. */
const MAX_BURST_MS = 20;

/** "forward" is the direction from the first endpoint in the link's name to the second. */
export type Direction = "forward" | "backward";

interface DirectionState {
  stalled: boolean;
  delayMs: number;
  /** The maximum random addition to the delay. */
  jitterMs: number;
  /** The bandwidth, which all connections share. */
  bytesPerSecond: number;
  /** The time at which the last packet has been transmitted. */
  freeAt: number;
}

const NO_FAULTS: DirectionState = { stalled: false, delayMs: 0, jitterMs: 0, bytesPerSecond: Infinity, freeAt: 0 };

/** A link between two programs. Either program may open connections to the other. */
export class Link implements AsyncDisposable {
  #refused = false;
  readonly #directions: Record<Direction, DirectionState> = {
    forward: { ...NO_FAULTS },
    backward: { ...NO_FAULTS },
  };
  readonly #servers: Server[] = [];
  readonly #pipes = new Set<Pipe>();

  constructor(readonly name: string) {}

  /**
   * Opens a proxy to `port` and returns the proxy's loopback port.
   * @param clientDirection the direction of the data that the connecting side sends
   */
  async open(port: number, clientDirection: Direction = "forward"): Promise<number> {
    const server = createServer((from) => this.#accept(from, port, clientDirection));
    this.#servers.push(server);
    await new Promise<void>((resolve, reject) => {
      server.once("error", reject);
      server.listen(0, "127.0.0.1", resolve);
    });
    const address = server.address();
    if (address === null || typeof address === "string") {
      throw new Error(`Cannot determine the proxy port of link ${this.name}.`);
    }
    return address.port;
  }

  /** Closes all current connections. */
  cut(): void {
    for (const pipe of [...this.#pipes]) pipe.destroy();
  }

  /** Closes all current connections, and closes new ones immediately. */
  refuse(): void {
    this.#refused = true;
    this.cut();
  }

  /** Buffers all data in one direction, including the data of new connections. */
  stall(direction: Direction): void {
    this.#directions[direction].stalled = true;
  }

  delay(ms: number, jitterMs: number): void {
    for (const state of Object.values(this.#directions)) Object.assign(state, { delayMs: ms, jitterMs });
  }

  throttle(bytesPerSecond: number): void {
    for (const state of Object.values(this.#directions)) state.bytesPerSecond = bytesPerSecond;
  }

  /** Clears all faults and delivers the buffered data. */
  clearFaults(): void {
    this.#refused = false;
    for (const state of Object.values(this.#directions)) Object.assign(state, NO_FAULTS);
    for (const pipe of this.#pipes) pipe.flush();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.refuse();
    await Promise.all(this.#servers.map((server) => new Promise((resolve) => server.close(resolve))));
  }

  #accept(from: Socket, port: number, clientDirection: Direction): void {
    if (this.#refused) {
      from.on("error", () => {/* The client may have disconnected first. */});
      from.destroy();
      return;
    }
    const serverDirection = clientDirection === "forward" ? "backward" : "forward";
    const pipe = new Pipe(
      from,
      connect(port, "127.0.0.1"),
      this.#directions[clientDirection],
      this.#directions[serverDirection],
    );
    this.#pipes.add(pipe);
    void pipe.ended.then(() => this.#pipes.delete(pipe));
  }
}

/** One proxied connection. */
class Pipe {
  readonly ended: Promise<void>;
  readonly #forward: Flow;
  readonly #backward: Flow;

  constructor(
    private readonly from: Socket,
    private readonly to: Socket,
    forward: DirectionState,
    backward: DirectionState,
  ) {
    this.#forward = new Flow(from, to, forward);
    this.#backward = new Flow(to, from, backward);
    this.ended = new Promise((resolve) => {
      for (const socket of [from, to]) {
        socket.setNoDelay(true);
        socket.on("error", () => {/* A "close" event follows. */});
        socket.once("close", () => {
          this.destroy();
          resolve();
        });
      }
    });
  }

  flush(): void {
    this.#forward.flush();
    this.#backward.flush();
  }

  destroy(): void {
    this.#forward.stop();
    this.#backward.stop();
    this.from.destroy();
    this.to.destroy();
  }
}

/** One direction of a connection. Buffers each chunk until it is due, and preserves the order. */
class Flow {
  #queue: { readonly chunk: Uint8Array; readonly due: number }[] = [];
  #bytes = 0;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #stopped = false;

  constructor(private readonly from: Socket, private readonly to: Socket, private readonly state: DirectionState) {
    from.on("data", (chunk: Uint8Array) => this.#enqueue(chunk));
    from.once("end", () => to.end());
  }

  /** Sends the chunks that are due and schedules the next flush. */
  flush(): void {
    clearTimeout(this.#timer);
    if (this.#stopped || this.state.stalled) return;
    const [now, { state }] = [performance.now(), this];
    while (this.#queue.length > 0 && Math.max(this.#queue[0]!.due, state.freeAt) <= now) {
      const { chunk, due } = this.#queue.shift()!;
      const packet = state.bytesPerSecond < Infinity ? chunk.subarray(0, PACKET_BYTES) : chunk;
      if (packet.length < chunk.length) this.#queue.unshift({ chunk: chunk.subarray(packet.length), due });
      state.freeAt = Math.max(state.freeAt, now - MAX_BURST_MS) + packet.length * 1_000 / state.bytesPerSecond;
      this.#bytes -= packet.length;
      this.to.write(packet);
    }
    if (!this.#isFull && this.from.isPaused()) this.from.resume();
    const next = this.#queue[0];
    if (next !== undefined) this.#timer = setTimeout(() => this.flush(), Math.max(next.due, state.freeAt) - now);
  }

  get #isFull(): boolean {
    return this.#bytes >= (this.state.bytesPerSecond < Infinity ? MAX_THROTTLED_BYTES : MAX_BUFFERED_BYTES);
  }

  stop(): void {
    this.#stopped = true;
    clearTimeout(this.#timer);
    this.#queue = [];
  }

  #enqueue(chunk: Uint8Array): void {
    const { delayMs, jitterMs } = this.state;
    const previousDue = this.#queue.at(-1)?.due ?? 0;
    this.#queue.push({ chunk, due: Math.max(previousDue, performance.now() + delayMs + Math.random() * jitterMs) });
    this.#bytes += chunk.length;
    if (this.#isFull) this.from.pause();
    this.flush();
  }
}
