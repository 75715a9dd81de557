/**
 * Follows which node is the lease's home: the one whose broker leads the stream, in a cluster that spans regions. No other
 * holder confirms any node's request sooner. Safety depends on none of this. See docs/internals/regions.md.
 */
import type { Messenger } from "../../core/broker_interface.ts";
import { encodeJson } from "../../wire/bytes.ts";
import {
  type Claim,
  CLAIM_SUBJECT,
  decodeClaim,
  decodeHomeNotice,
  HOME_SUBJECT,
  type HomeNotice,
  type WriteReport,
  WRITES_SUBJECT,
} from "../../wire/lease_home.ts";
import type { JobForecast } from "./job_forecast.ts";
import type { LivenessOptions } from "./liveness.ts";

const REPORT_INTERVAL_MS = 1_000;
/** Each report of writes causes a notice, so this is how long the home keeps the lease after the site's last write. */
const NOTICE_LIFETIME_MS = 30_000;
/** A ticket without work must not wait longer, because it counts against the hold limit of the holder's requests. */
const MAX_WAIT_MS = 2_000;

export interface HomeOptions extends LivenessOptions {
  readonly engine: { readonly nodeId: string };
  readonly lease: { readonly site: { readonly jobs: JobForecast } };
}

export class Home {
  private messenger: Messenger | undefined;
  private subscriptions: (() => void)[] = [];
  private notice: (HomeNotice & { readonly receivedAt: number }) | undefined;
  /** True from another node's claim until the next notice. */
  private isClaimed = false;
  /** The notice for which this node has claimed the lease. */
  private claimedFor: HomeNotice | undefined;
  private unreportedWrites = 0;
  private nextReportAt = -Infinity;

  /** @param onClaim called when another node claims the lease */
  constructor(private readonly options: HomeOptions, private readonly onClaim: () => void) {}

  /** Listens for notices and claims, unless it does already. Without a messenger, it stops listening. */
  connect(messenger: Messenger | undefined): void {
    if (messenger === this.messenger) return;
    for (const unsubscribe of this.subscriptions) unsubscribe();
    this.messenger = messenger;
    this.subscriptions = messenger === undefined ? [] : [
      messenger.subscribe(HOME_SUBJECT, (data) => this.receiveNotice(data && decodeHomeNotice(data))),
      messenger.subscribe(CLAIM_SUBJECT, (data) => this.receiveClaim(data && decodeClaim(data))),
    ];
  }

  isHere(now: number): boolean {
    const notice = this.findNotice(now);
    return notice !== undefined && notice.server === this.messenger?.localServer && !this.hasJob(now);
  }

  /** Returns for how much longer this node should keep the lease without work, in milliseconds. */
  getStayMs(now: number): number {
    return this.isInvited(now) && this.notice!.mayStay ? this.notice!.receivedAt + NOTICE_LIFETIME_MS - now : 0;
  }

  /** Returns true if the site has just been written to, and this node should hold the lease. */
  wantsLease(now: number): boolean {
    return this.isInvited(now) && now - this.notice!.receivedAt < MAX_WAIT_MS;
  }

  /** Asks the holder to stop offering, so that the lease can come home. It does so once for each notice. */
  recallLease(): void {
    if (this.claimedFor === this.notice) return;
    this.claimedFor = this.notice;
    this.publishClaim();
  }

  /** Lets the home release the lease before it receives this node's request, which first needs the brokers' majority. */
  claim(now: number): void {
    if (this.findNotice(now) !== undefined && !this.isHere(now)) this.publishClaim();
  }

  recordWrites(count: number): void {
    this.unreportedWrites += count;
  }

  /** Returns the time until the next call is due, in milliseconds. */
  reportWrites(now: number, stream: string, canAccept: boolean): number {
    const { messenger, unreportedWrites: count } = this;
    if (count === 0) return Infinity;
    if (now < this.nextReportAt) return this.nextReportAt - now;
    this.unreportedWrites = 0;
    this.nextReportAt = now + REPORT_INTERVAL_MS;
    const server = messenger?.server;
    if (server === undefined) return Infinity;
    const canHold = canAccept && messenger!.localServer !== undefined && !this.hasJob(now);
    messenger!.publish(WRITES_SUBJECT, encodeJson({ stream, server, canHold, count } satisfies WriteReport));
    return Infinity;
  }

  /** If this node were lost while it ran another node's request, the rewind would take the job's writes along. */
  private hasJob(now: number): boolean {
    return this.options.lease.site.jobs.expectsWrite(now);
  }

  private isInvited(now: number): boolean {
    return this.isHere(now) && !this.isClaimed;
  }

  private findNotice(now: number): HomeNotice | undefined {
    return now - (this.notice?.receivedAt ?? -Infinity) < NOTICE_LIFETIME_MS ? this.notice : undefined;
  }

  private publishClaim(): void {
    this.messenger?.publish(CLAIM_SUBJECT, encodeJson({ node: this.options.engine.nodeId } satisfies Claim));
  }

  private receiveNotice(notice: HomeNotice | undefined): void {
    const { runtime: { clock, log }, wake } = this.options;
    if (notice === undefined) return log.debug("ignoring a malformed notice of the write lease's home");
    this.notice = { ...notice, receivedAt: clock.now() };
    this.isClaimed = false;
    wake();
  }

  private receiveClaim(claim: Claim | undefined): void {
    const { runtime: { log }, engine, wake } = this.options;
    if (claim === undefined) return log.debug("ignoring a malformed claim of the write lease");
    if (claim.node === engine.nodeId) return;
    this.isClaimed = true;
    this.onClaim();
    wake();
  }
}
