/**
 * Decides when the lease's holder counts as dead. Heartbeats go through the registry, so that they do not fill the
 * stream. They affect only how soon a failure is noticed: a wrong revocation costs a rewind, never a confirmed write.
 */
import type { Broker } from "../../core/broker_interface.ts";
import { textKey } from "../../core/registry_client.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { LeaseUse } from "../../core/write_lease_interface.ts";
import type { OpenTicket } from "../../wire/lease_records.ts";

/** The holder's ticket, the time on its clock at which it sent the heartbeat, and a 1 during a locked command. */
const HEARTBEAT_KEY = textKey("write-lease.heartbeat");

/**
 * A holder is revoked `silenceMs` after its last sign of life, but no sooner than `recoveryMs` after a broker outage. A
 * holder that led the stream causes such an outage by failing. An exclusive holder's recovery outlasts the timeout of a
 * heartbeat that was sent during the election.
 */
export const SHARED_TIMES = { heartbeatMs: 1_000, probeMs: 500, silenceMs: 3_000, recoveryMs: 3_000 };
const EXCLUSIVE_TIMES = { heartbeatMs: 3_000, probeMs: 2_000, silenceMs: 15_000, recoveryMs: 6_000 };
const getTimes = (use: LeaseUse) => use === "exclusive" ? EXCLUSIVE_TIMES : SHARED_TIMES;

/** Revoking a migration or a locked command wastes all of its work, and its disk writes can stall the holder for seconds. */
const MIGRATION_SILENCE_MS = 15_000;
/** An exclusive holder stops its application after this time without a heartbeat, before a standby starts its own. */
export const EXCLUSIVE_TIMEOUT_MS = 12_000;
/** Turns that are shorter than this need no heartbeat, unless they are exclusive. */
const FIRST_HEARTBEAT_MS = 300;
/** The permitted silence grows by this many round trips. */
const SILENCE_ROUND_TRIPS = 6;
/** A probe that exceeds this many round trips plus SLOW_PROBE_MS suggests that the broker was unavailable. */
const SLOW_PROBE_ROUND_TRIPS = 4;
const SLOW_PROBE_MS = 500;
/** After an outage that is longer than any election, nodes return at different times, so the silence counts anew. */
export const MAX_ELECTION_MS = 30_000;
/** Two thirds of 64 kbit/s, the slowest supported link. */
const SLOW_LINK_BYTES_PER_MS = 16 / 3;

/**
 * The size limit for the holder's messages. Its heartbeats wait behind them on a slow link, so each must arrive before
 * the holder counts as dead.
 */
export const MAX_LEASED_MESSAGE_BYTES = SLOW_LINK_BYTES_PER_MS * SHARED_TIMES.silenceMs;

type SignOfLife = "heartbeat" | "message";

export interface LivenessOptions {
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly wake: () => void;
}

/** Sends the heartbeats for one ticket. */
export class Heartbeat {
  /** The time at which the last successful heartbeat was sent. */
  reachedAt = -Infinity;
  /** True if the last successful heartbeat has announced a locked command. */
  isLocked = false;
  readonly ticket: number;
  private nextAt: number;
  private wasLockSent = false;

  constructor({ ticket, use }: OpenTicket, private readonly options: LivenessOptions) {
    this.ticket = ticket;
    this.nextAt = options.runtime.clock.now() + (use === "exclusive" ? 0 : FIRST_HEARTBEAT_MS);
  }

  /** Returns the time until the next call is due, in milliseconds. */
  step(now: number, use: LeaseUse, { registry, streams }: Broker, isLocked: boolean): number {
    const isNews = isLocked !== this.wasLockSent && this.nextAt < Infinity;
    if (now < this.nextAt && !isNews) return this.nextAt - now;
    this.wasLockSent = isLocked;
    const { runtime: { log }, wake } = this.options;
    this.nextAt = Infinity;
    HEARTBEAT_KEY.set(registry, `${this.ticket} ${Math.round(now)}${isLocked ? " 1" : ""}`).then(() => {
      this.isLocked = isLocked;
      if (streams[0]!.connected) this.reachedAt = Math.max(this.reachedAt, now);
      return getTimes(use).heartbeatMs;
    }, (error) => {
      log.debug("failed to send a write lease heartbeat", { error: String(error) });
      return FIRST_HEARTBEAT_MS;
    }).then((delayMs) => {
      this.nextAt = now + delayMs;
      wake();
    });
    return Infinity;
  }
}

/** Measures the silence of another node's ticket. */
export class HolderWatch {
  /** True if the ticket should be revoked. */
  isSilent = false;
  /** True unless the holder is known to run no locked command. Its ticket does not tell one from a worker. */
  mayBeLocked: boolean;
  private silentSince: number;
  /** The last time at which a sign of life arrived, or could not have. */
  private listeningSince = -Infinity;
  private probedAt = -Infinity;
  private readonly signs = new Map<SignOfLife, { readonly stamp: number; readonly seenAt: number }>();
  private nextProbeAt: number;
  private roundTripMs = Infinity;
  private heartbeat: { readonly value: string | undefined } | undefined;

  /** @param ahead the number of waiting nodes ahead of this one. They get the first chance to revoke. */
  constructor(readonly holder: OpenTicket, ahead: number, private readonly options: LivenessOptions) {
    this.mayBeLocked = holder.use === "command";
    this.silentSince = options.runtime.clock.now() + ahead * SHARED_TIMES.silenceMs;
    this.nextProbeAt = this.silentSince + SHARED_TIMES.probeMs;
  }

  /**
   * An election can delay the holder's last sign of life, so it is dated by its distance from the previous one.
   * @param stamp when it was sent or stored, on the holder's or the broker's clock
   */
  recordSign(kind: SignOfLife, stamp: number, now: number): void {
    const previous = this.signs.get(kind);
    this.signs.set(kind, { stamp, seenAt: now });
    this.reset(previous && stamp >= previous.stamp ? Math.min(now, previous.seenAt + stamp - previous.stamp) : now);
    this.listeningSince = now;
  }

  /** Call this while the holder could not have sent a sign of life, or this node could not have noticed one. */
  recordOutage(now: number): void {
    if (now - this.probedAt > MAX_ELECTION_MS) this.reset(now);
    this.listeningSince = now;
    this.isSilent = false;
  }

  /** Restarts the count. */
  reset(now: number): void {
    this.silentSince = Math.max(this.silentSince, now);
    this.isSilent = false;
  }

  /** Returns the time until the next call is due, in milliseconds. */
  step(now: number, broker: Broker): number {
    if (now < this.nextProbeAt) return this.nextProbeAt - now;
    const { runtime: { clock, log }, wake } = this.options;
    const { probeMs, silenceMs: usualMs, recoveryMs } = getTimes(this.holder.use);
    this.nextProbeAt = Infinity;
    this.probe(now, broker).catch((error) => {
      log.debug("failed to check the write lease's holder", { error: String(error) });
      this.recordOutage(clock.now());
    }).then(() => {
      const silenceMs = this.holder.isMigrating || this.mayBeLocked ? MIGRATION_SILENCE_MS : usualMs;
      const limit = Math.max(this.silentSince + silenceMs, this.listeningSince + recoveryMs);
      const untilLimitMs = limit + SILENCE_ROUND_TRIPS * this.roundTripMs - now;
      this.isSilent = untilLimitMs <= 0;
      this.nextProbeAt = now + (this.isSilent ? probeMs : Math.min(probeMs, untilLimitMs));
      wake();
    });
    return Infinity;
  }

  private async probe(start: number, { registry, streams }: Broker): Promise<void> {
    // A replica answers reads during an election, so only a write shows that the holder could have sent a heartbeat.
    const isOverdue = start - this.silentSince > 1.5 * getTimes(this.holder.use).heartbeatMs;
    const [value] = await Promise.all([
      HEARTBEAT_KEY.update(registry, (value) => isOverdue ? value ?? "" : undefined),
      streams[0]!.state(),
    ]);
    const end = this.options.runtime.clock.now();
    this.roundTripMs = Math.min(this.roundTripMs, end - start);
    const wasSlow = end - start > SLOW_PROBE_ROUND_TRIPS * this.roundTripMs + SLOW_PROBE_MS;
    // The first probe cannot tell a new heartbeat from an old one, so its delay is no silence of the holder.
    if (this.heartbeat === undefined) this.listeningSince = Math.max(this.listeningSince, start - SHARED_TIMES.probeMs);
    if (wasSlow) this.recordOutage(end);
    const [ticket, stamp, locked] = (value ?? "").split(" ").map(Number);
    this.mayBeLocked = this.holder.use === "command" && ticket === this.holder.ticket && locked === 1;
    const isNew = this.heartbeat !== undefined && value !== this.heartbeat.value;
    if (isNew && ticket === this.holder.ticket) this.recordSign("heartbeat", stamp!, end);
    this.probedAt = end;
    this.heartbeat = { value };
  }
}
