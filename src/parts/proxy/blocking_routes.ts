/** Records the routes that have kept other nodes waiting for the write lease, for `marmot doctor`. */
import type { BlockingRoute } from "../../core/proxy_report.ts";

/** A shorter wait is an ordinary turn. */
const MIN_BLOCKED_MS = 200;
/** Forwarding nodes also take turns when the broker is slow, until the holder offers to run their requests. */
const MIN_BLOCKED_FORWARDING_MS = 1_500;
const MAX_ROUTES = 10;

export class BlockingRoutes {
  /** The routes with the longest total wait, in descending order. */
  list: readonly BlockingRoute[] = [];

  constructor(private readonly isForwarding = false) {}

  /** Returns true if the wait is worth reporting. */
  record(rule: string, blockedMs: number): boolean {
    if (blockedMs < (this.isForwarding ? MIN_BLOCKED_FORWARDING_MS : MIN_BLOCKED_MS)) return false;
    const known = this.list.find((route) => route.rule === rule);
    const waitSeconds = Math.round((known?.waitSeconds ?? 0) * 1_000 + blockedMs) / 1_000;
    const others = this.list.filter((route) => route !== known).slice(0, MAX_ROUTES - 1);
    this.list = [...others, { rule, requests: (known?.requests ?? 0) + 1, waitSeconds }]
      .sort((a, b) => b.waitSeconds - a.waitSeconds);
    return true;
  }
}
