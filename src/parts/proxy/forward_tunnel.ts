/**
 * Carries one request and its response between two proxies, and looks like a socket to both. Every reconnection to the
 * broker can lose packets, so pieces are kept until they have arrived. Only the opening is never sent twice.
 */
import { Buffer } from "node:buffer";
import { EventEmitter } from "node:events";
import process from "node:process";
import type { Clock } from "../../core/runtime_interface.ts";
import { type Header, type Packet, SMALL_PIECE_BYTES, type Visitor } from "./forward_packet.ts";

/** How far a writer can be ahead of its reader, and the most that is ever in transit to one proxy. */
const MAX_WINDOW_BYTES = 1024 * 1024;
const PIECES_PER_WINDOW = 4;
/** Heartbeats and changes share the link, so bodies may delay them by only about this much. */
const MAX_QUEUING_MS = 100;
const MAX_DELIVERY_MS = 1_000;
const KEEP_ALIVE_MS = 500;
/** Bounds the memory for the outcomes of closed tunnels, each of which has at most one piece. */
const MAX_OUTCOMES = 2_048;
const EMPTY = Buffer.alloc(0);

/** The last packet of a tunnel that the other proxy opened. */
interface Outcome {
  readonly header: Header;
  readonly piece: Buffer | undefined;
  readonly at: number;
}

/** Another proxy, and the link to it that its tunnels share. */
export class Peer {
  readonly tunnels = new Map<number, Tunnel>();
  /** The tunnels that wait for room in the window, longest first. */
  readonly stalled = new Set<Tunnel>();
  heardAt = -Infinity;
  /** The shortest one seen. */
  roundTripMs = Infinity;
  bytesInTransit = 0;
  /** The broker's size limit of a packet, or 0 if it is unknown. */
  maxPayload = 0;
  private windowBytes = SMALL_PIECE_BYTES;
  private readonly outcomes = new Map<number, Outcome>();
  /** The newest tunnel whose outcome has been dropped. The IDs of the other proxy's tunnels count down. */
  private forgottenId = 0;

  constructor(readonly clock: Clock, readonly send: (header: Header, piece?: Buffer) => void) {}

  get hasRoom(): boolean {
    return this.bytesInTransit < this.windowBytes;
  }

  /** A fast link gets larger pieces, because each packet wakes every thread on its way. */
  get pieceBytes(): number {
    return Math.max(SMALL_PIECE_BYTES, Math.floor(Math.min(this.windowBytes, this.maxPayload) / PIECES_PER_WINDOW));
  }

  /** Returns true if a tunnel that is not open has certainly been neither accepted nor refused. */
  isNew(id: number): boolean {
    return id < this.forgottenId && !this.outcomes.has(id);
  }

  recordOutcome(header: Header, piece?: Buffer): void {
    this.outcomes.set(header.id, { header, piece, at: this.clock.now() });
    if (this.outcomes.size > MAX_OUTCOMES) this.forgetOutcomes(Infinity);
  }

  /** Answers a packet of a tunnel that is not open. A new one is refused for good, in case its opening is only late. */
  sendOutcome(id: number): void {
    if (this.isNew(id)) this.recordOutcome({ kind: "refuse", id });
    const outcome = this.outcomes.get(id);
    this.send(outcome?.header ?? { kind: "reset", id }, outcome?.piece);
  }

  forgetOutcomes(maxAgeMs: number): void {
    for (const [id, { at }] of this.outcomes) {
      if (this.outcomes.size <= MAX_OUTCOMES && this.clock.now() - at < maxAgeMs) return;
      this.outcomes.delete(id);
      this.forgottenId = Math.min(this.forgottenId, id);
    }
  }

  recordDelivery(bytes: number, sentAt: number): void {
    const ms = this.clock.now() - sentAt;
    this.roundTripMs = Math.min(this.roundTripMs, ms);
    const change = ms < Math.min(this.roundTripMs + MAX_QUEUING_MS, MAX_DELIVERY_MS) ? bytes : -bytes / 2;
    this.windowBytes = Math.max(SMALL_PIECE_BYTES, Math.min(MAX_WINDOW_BYTES, this.windowBytes + change));
    this.freeWindow(bytes);
  }

  freeWindow(bytes: number): void {
    this.bytesInTransit -= bytes;
    for (const tunnel of this.stalled) tunnel.scheduleFlush();
  }
}

export class Tunnel extends EventEmitter {
  /** Why the tunnel has closed. After "refused", the request has certainly not reached the application. */
  closure: "ended" | "broken" | "refused" | undefined;
  sentBytes = 0;
  /** Returns true for an event stream, which a shutdown does not wait for. */
  isEndless = (): boolean => false;
  private readonly openedAt: number;
  private sentAt: number;
  private unsent: Buffer = EMPTY;
  /** Nothing waits for the first piece's acknowledgement, so that a small request and its response are one packet each. */
  private readonly inTransit: { readonly offset: number; readonly piece: Buffer; readonly sentAt: number }[] = [];
  private askedToResendAt = -Infinity;
  private sendLimit = MAX_WINDOW_BYTES;
  private readonly pieces: Buffer[] = [];
  private received = 0;
  private consumed = 0;
  private reportedConsumed = 0;
  private owesPacket = false;
  private isFlushScheduled = false;
  private ending: "no" | "requested" | "sent" = "no";
  private onWritten: (() => void) | undefined;
  private onEnded: (() => void) | undefined;

  /** @param visitor given on the side that opens the tunnel, whose ID is positive */
  constructor(private readonly peer: Peer, readonly id: number, private visitor?: Visitor) {
    super();
    this.sentAt = this.openedAt = peer.clock.now();
    peer.tunnels.set(id, this);
  }

  get writableEnded(): boolean {
    return this.ending !== "no";
  }

  /** Any packet of the other proxy counts, because this tunnel's may wait behind it. */
  get silenceMs(): number {
    return this.peer.clock.now() - Math.max(this.openedAt, this.peer.heardAt);
  }

  read(): Buffer | null {
    if (this.pieces.length === 0) return null;
    const data = this.pieces.length === 1 ? this.pieces.pop()! : Buffer.concat(this.pieces.splice(0));
    this.consumed += data.length;
    if (this.consumed - this.reportedConsumed >= MAX_WINDOW_BYTES / 4) this.acknowledge();
    return data;
  }

  /** Only one write may wait for its callback at a time. */
  write(data: Buffer, onWritten: () => void): void {
    this.unsent = this.unsent.length === 0 ? data : Buffer.concat([this.unsent, data]);
    if (this.unsent.length <= SMALL_PIECE_BYTES) queueMicrotask(onWritten);
    else this.onWritten = onWritten;
    this.scheduleFlush();
  }

  /** Ends this side's data. The end of the response closes the tunnel. */
  end(onEnded?: () => void): void {
    if (this.ending === "no") this.ending = "requested";
    this.onEnded = onEnded;
    this.scheduleFlush();
  }

  destroy(): void {
    this.abort("reset");
  }

  abort(kind: "reset" | "refuse"): void {
    if (this.closure === undefined) this.peer.send({ kind, id: this.id });
    this.close(kind === "reset" ? "broken" : "refused");
  }

  /** Shows that this side is alive, and makes the other side notice a lost packet. */
  keepAlive(): void {
    if (this.peer.clock.now() - this.sentAt >= KEEP_ALIVE_MS) this.acknowledge();
  }

  handlePacket({ kind, offset = 0, received = 0, consumed = 0, piece }: Packet): void {
    if (kind === "reset" || kind === "refuse") return this.close(kind === "reset" ? "broken" : "refused");
    if (piece.length > 0 && offset - this.consumed > MAX_WINDOW_BYTES) return this.destroy();
    while (this.inTransit.length > 0 && this.inTransit[0]!.offset < received) {
      const { offset, piece, sentAt } = this.inTransit.shift()!;
      if (offset > 0) this.peer.recordDelivery(piece.length, sentAt);
    }
    this.sendLimit = Math.max(this.sendLimit, consumed + MAX_WINDOW_BYTES);
    if (this.unsent.length > 0 || this.ending !== "no") this.scheduleFlush();
    if (kind === "resend") return this.resend();
    if (offset > this.received) return this.askToResend();
    // A piece can arrive twice, and only its second packet may carry the end.
    if (offset < this.received) {
      if (offset + piece.length < this.received) return;
      piece = EMPTY;
    }
    if (piece.length > 0) {
      this.received += piece.length;
      this.pieces.push(piece);
      if (offset > 0) this.acknowledge();
      this.emit("readable");
    }
    if (kind !== "end") return;
    if (this.id < 0) return void this.emit("end");
    if (this.owesPacket) this.sendPacket("data", EMPTY);
    this.close("ended");
  }

  /** Closes the tunnel without notifying the other side. What has arrived can still be read. */
  close(closure: NonNullable<Tunnel["closure"]>): void {
    if (this.closure !== undefined) return;
    this.closure = closure;
    this.peer.tunnels.delete(this.id);
    this.peer.stalled.delete(this);
    if (this.id < 0) this.recordOutcome();
    for (const { offset, piece } of this.inTransit.splice(0)) if (offset > 0) this.peer.freeWindow(piece.length);
    if (closure !== "ended") this.emit("error");
    this.emit("close");
  }

  /** The flush follows all pending promise callbacks, so that a head, a body and the end share a packet. */
  scheduleFlush(): void {
    if (this.isFlushScheduled) return;
    this.isFlushScheduled = true;
    queueMicrotask(() => process.nextTick(() => this.flush()));
  }

  private recordOutcome(): void {
    const { peer, id, closure, inTransit: [first] } = this;
    if (closure === "ended") peer.recordOutcome({ kind: "end", id, offset: first ? 0 : this.sentBytes }, first?.piece);
    else peer.recordOutcome({ kind: closure === "refused" ? "refuse" : "reset", id });
  }

  private askToResend(): void {
    const { peer, id, received } = this;
    if (peer.clock.now() - this.askedToResendAt < KEEP_ALIVE_MS) return;
    this.askedToResendAt = peer.clock.now();
    peer.send({ kind: "resend", id, received });
  }

  private resend(): void {
    for (const { offset, piece } of this.inTransit) this.peer.send({ kind: "data", id: this.id, offset }, piece);
    this.acknowledge();
  }

  private acknowledge(): void {
    this.owesPacket = true;
    this.scheduleFlush();
  }

  private flush(): void {
    const { peer } = this;
    this.isFlushScheduled = false;
    if (this.closure !== undefined) return;
    const hasData = () => this.unsent.length > 0 && this.sentBytes < this.sendLimit;
    while (hasData() && (this.sentBytes === 0 || peer.hasRoom)) {
      const piece = this.unsent.subarray(0, this.sentBytes === 0 ? SMALL_PIECE_BYTES : peer.pieceBytes);
      this.unsent = this.unsent.subarray(piece.length);
      peer.stalled.delete(this);
      this.sendPacket(this.unsent.length === 0 && this.ending === "requested" ? "end" : "data", piece);
    }
    if (hasData()) peer.stalled.add(this);
    if (this.unsent.length === 0 && this.ending === "requested") this.sendPacket("end", EMPTY);
    if (this.owesPacket) this.sendPacket(this.ending === "sent" ? "end" : "data", EMPTY);
    if (this.unsent.length <= SMALL_PIECE_BYTES && this.onWritten !== undefined) {
      queueMicrotask(this.onWritten);
      this.onWritten = undefined;
    }
    if (this.id > 0 || this.ending !== "sent" || this.inTransit.some(({ offset }) => offset > 0)) return;
    this.close("ended");
    this.onEnded?.();
  }

  private sendPacket(kind: "data" | "end", piece: Buffer): void {
    const { peer, id, sentBytes: offset, received, consumed, visitor } = this;
    this.visitor = undefined;
    this.owesPacket = false;
    this.reportedConsumed = consumed;
    this.sentAt = peer.clock.now();
    this.sentBytes += piece.length;
    if (kind === "end") this.ending = "sent";
    if (piece.length > 0) this.inTransit.push({ offset, piece, sentAt: this.sentAt });
    if (offset > 0) peer.bytesInTransit += piece.length;
    peer.send({ kind, id, offset, received, consumed, visitor }, piece);
  }
}
