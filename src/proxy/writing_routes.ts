/**
 * Finds the read routes that write, for `marmot doctor`. A commit is attributed to every read that is running, so a
 * route is reported only if the application commits during most of its requests.
 */
import { toOriginForm } from "../config/route_rules.ts";
import type { WritingRoute } from "../core/proxy_report.ts";
import type { RequestHead } from "./http.ts";

const MAX_ROUTES = 200;
const MAX_REPORTED_ROUTES = 20;
const MAX_SEGMENTS = 6;
const MIN_WRITES = 3;
/** Any other path segment is probably an ID or a token, and may not be safe to print. */
const LITERAL_SEGMENT = /^(v\d|[a-z_.-]{0,32})$/i;

type Route = Pick<RequestHead, "method" | "target">;

interface Counts {
  /** Counted from the route's first write. */
  requests: number;
  writes: number;
}

export class WritingRoutes {
  private readonly counts = new Map<string, Counts>();

  record(route: Route, hasWritten: boolean): void {
    if (!hasWritten && this.counts.size === 0) return;
    const rule = toRule(route);
    const counts = this.counts.get(rule) ?? (hasWritten ? this.add(rule) : undefined);
    if (counts === undefined) return;
    counts.requests++;
    if (hasWritten) counts.writes++;
  }

  isWriting(route: Route): boolean {
    const counts = this.counts.get(toRule(route));
    return counts !== undefined && isMostlyWriting(counts);
  }

  /** Returns the routes with the most writes first. */
  list(): WritingRoute[] {
    return [...this.counts].filter(([, counts]) => isMostlyWriting(counts))
      .map(([rule, { writes }]) => ({ rule, writes }))
      .sort((a, b) => b.writes - a.writes).slice(0, MAX_REPORTED_ROUTES);
  }

  private add(rule: string): Counts {
    if (this.counts.size >= MAX_ROUTES) {
      const [rarest] = [...this.counts].reduce((a, b) => b[1].writes < a[1].writes ? b : a);
      this.counts.delete(rarest);
    }
    const counts = { requests: 0, writes: 0 };
    this.counts.set(rule, counts);
    return counts;
  }
}

function isMostlyWriting({ requests, writes }: Counts): boolean {
  return writes >= MIN_WRITES && 2 * writes > requests;
}

/** Returns a rule that matches the request. It has no query, IDs or tokens, so it is safe to log. */
export function toRule({ method, target }: Route): string {
  const segments = toOriginForm(target).split("?", 1)[0]!.split("/", MAX_SEGMENTS + 2);
  const pattern = segments.map((segment, index) =>
    index <= MAX_SEGMENTS && LITERAL_SEGMENT.test(segment) ? segment : "*"
  );
  return `${/^[A-Z]{1,16}$/.test(method) ? method : "*"} ${pattern.join("/")}`;
}
