/** Tells the brokers where the site's writes arise, so that their leaders can move there. See docs/internals/regions.md. */
import type { LeaseUse } from "../../core/write_lease_interface.ts";
import { encodeJson } from "../../wire/bytes.ts";
import type { OpenTicket } from "../../wire/lease_records.ts";
import { type WriteReport, WRITES_SUBJECT } from "../../wire/write_report.ts";
import type { Components } from "./components.ts";
import type { Waiter } from "./write_lease.ts";

const REPORT_INTERVAL_MS = 1_000;

export class WriteReports {
  private unreportedCount = 0;
  private nextReportAt = -Infinity;

  constructor(private readonly options: Pick<Components, "lease" | "link">) {}

  /** A lease that a worker or a command keeps cannot follow the visitors, so all requests count for its holder. */
  recordAdmission({ mayForward, ticket }: Waiter, heldUse: LeaseUse | null): void {
    if (mayForward || (ticket !== undefined && heldUse !== "request")) this.unreportedCount++;
  }

  /** Returns the time until the next call is due, in milliseconds. */
  step(now: number, queue: readonly OpenTicket[]): number {
    const { lease: { forwarding, site }, link: { broker } } = this.options;
    if (broker === undefined || site.isAuxiliary) return Infinity;
    const forwardedCount = forwarding.takeForwardedCount();
    if (queue.every(({ use }) => use === "request")) this.unreportedCount += forwardedCount;
    const count = this.unreportedCount;
    if (count === 0) return Infinity;
    if (now < this.nextReportAt) return this.nextReportAt - now;
    this.unreportedCount = 0;
    this.nextReportAt = now + REPORT_INTERVAL_MS;
    const { messenger } = broker;
    if (messenger?.server !== undefined) {
      messenger.publish(WRITES_SUBJECT, encodeJson({ server: messenger.server, count } satisfies WriteReport));
    }
    return Infinity;
  }
}
