/**
 * Decides whether an application that answers also works. Visitors' errors only prompt a check of the front page, and a
 * node withdraws only while another one confirms that the same page works there. See docs/internals/proxy.md.
 */
import { NEVER, pollUntil } from "../../core/retry.ts";
import type { ProxyContext } from "./context.ts";
import type { Exchange } from "./exchange.ts";
import { isRendered, type PageResult } from "./front_page.ts";
import { getField, type ResponseHead } from "./http.ts";

export const PAGE_PROBLEM = "the application fails on this node, but works on another";
const CHECK_INTERVAL_MS = 1_500;
/** This many failed checks, or errors for visitors, without a rendered page between them are no accident. */
const MIN_FAILURES = 3;
const CONFIRMATION_LIFETIME_MS = 6_000;
const CONFIRMATION_WAIT_MS = 2_000;
/** Long enough for a load balancer to send visitors again after a reload. */
const VISITOR_WAIT_MS = 5_000;
const POLL_INTERVAL_MS = 50;

export class PageHealth {
  private origin: string | undefined;
  /** The server errors since a visitor last got a rendered page. */
  private errors = 0;
  private renderedAt = -Infinity;
  private failedChecks = 0;
  private isSuspected = false;
  private nextCheckAt = -Infinity;
  private confirmedAt = -Infinity;
  /** Whether the front page has ever worked, on any node. Undefined before the first reload or success. */
  private hasWorked: boolean | undefined;
  private reload: { readonly wasServing: boolean; page?: PageResult } | undefined;

  constructor(
    private readonly context: Pick<ProxyContext, "clock"> & { readonly application: { readonly state: string } },
    private readonly fetchPage: (origin: string | undefined) => Promise<PageResult>,
    private readonly askPeers: (origin: string) => void,
  ) {}

  /** True while this node must stay out of the load balancer and leave the lease to others. */
  get isWithdrawn(): boolean {
    return this.failedChecks >= MIN_FAILURES && this.context.clock.now() - this.confirmedAt < CONFIRMATION_LIFETIME_MS;
  }

  recordResponse(exchange: Exchange, head: ResponseHead): void {
    if (head.status < 400 || (head.status >= 500 && this.origin === undefined)) {
      this.origin = `${exchange.isSecure ? "https" : "http"}://${getField(exchange.request, "host") ?? "localhost"}`;
    }
    if (head.status >= 500) {
      this.errors++;
      this.isSuspected = true;
    } else if (isRendered(head)) {
      this.errors = 0;
      this.renderedAt = this.context.clock.now();
      if (!this.isWithdrawn) this.failedChecks = 0;
    }
  }

  /** Call it when another node has answered `askPeers`. */
  recordConfirmation(): void {
    this.confirmedAt = this.context.clock.now();
    this.hasWorked = true;
  }

  /** Call it every second. */
  async checkIfDue(): Promise<void> {
    const { application, clock } = this.context;
    if (application.state !== "up" || clock.now() < this.nextCheckAt) return;
    // Applications log or mail each error, so a page that fails on all nodes is not requested without a reason.
    const isUndecided = this.failedChecks > 0 && this.failedChecks < MIN_FAILURES;
    if (!this.isSuspected && !isUndecided && !this.isWithdrawn) return;
    this.isSuspected = false;
    this.nextCheckAt = Infinity;
    await this.check();
    this.nextCheckAt = clock.now() + CHECK_INTERVAL_MS;
  }

  /** Notes how the old release does. */
  async beginReload(): Promise<void> {
    const { application, clock } = this.context;
    if (application.state === "up") this.hasWorked ||= (await this.fetchPage(this.origin)).status < 500;
    this.reload = { wasServing: clock.now() - this.renderedAt < VISITOR_WAIT_MS };
  }

  /** Checks a reload's process before it gets requests, so that a broken one never takes the lease. */
  async checkNewProcess(): Promise<void> {
    const { reload, context: { clock } } = this;
    if (reload === undefined) return;
    this.errors = 0;
    this.renderedAt = -Infinity;
    const page = await this.check();
    if (page.status >= 500) {
      this.failedChecks = MIN_FAILURES;
      await pollUntil(() => this.isWithdrawn, POLL_INTERVAL_MS, clock, NEVER, CONFIRMATION_WAIT_MS);
    }
    reload.page = page;
  }

  /** Returns how the new release is worse than the old one, if it is. Call it once the application is up. */
  async judgeRelease(): Promise<{ readonly status: number; readonly reason: string } | undefined> {
    const { reload, context: { clock } } = this;
    this.reload = undefined;
    // The first request to a process can fail by chance.
    const { status, isRendered } = reload?.page?.isRendered ? reload.page : await this.check();
    if (status >= 500 && this.hasWorked !== false) return { status, reason: `answers GET / with status ${status}` };
    if (isRendered || (status < 500 && !reload?.wasServing)) return undefined;
    const hasRendered = () => this.renderedAt > -Infinity;
    await pollUntil(hasRendered, POLL_INTERVAL_MS, clock, NEVER, VISITOR_WAIT_MS);
    if (hasRendered() || this.errors < MIN_FAILURES) return undefined;
    return { status: 500, reason: `has answered ${this.errors} requests with a server error, and none with a page` };
  }

  private async check(): Promise<PageResult> {
    const { origin } = this;
    const page = await this.fetchPage(origin);
    this.failedChecks = page.status < 500 ? 0 : this.failedChecks + 1;
    if (page.status < 500) this.hasWorked = true;
    else this.askPeers(origin ?? "");
    return page;
  }
}
