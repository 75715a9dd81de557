/** Reuses the result of a scan of a large conflict log, because monitoring runs on the thread that replicates. */
import type { Database } from "../../core/database_interface.ts";
import { readConflictLogExtent } from "./conflicts.ts";

/** A log with fewer rows is scanned every time. */
const MIN_CACHED_ROWS = 500;
/** A log that keeps changing is scanned at this interval. */
const MIN_AGE_MS = 10_000;
/** An entry can be replaced in place, which leaves the log's extent unchanged. */
const MAX_AGE_MS = 60_000;

export class ConflictScanCache<T> {
  private last: { readonly result: T; readonly extent: string; readonly time: number } | undefined;

  constructor(private readonly scan: (db: Database) => T) {}

  /** @param now a monotonic time in milliseconds */
  read(db: Database, now: number): T {
    const { rows, end } = readConflictLogExtent(db);
    if (rows < MIN_CACHED_ROWS) {
      this.last = undefined;
      return this.scan(db);
    }
    const extent = `${rows} ${end}`;
    if (this.last === undefined || now - this.last.time >= (extent === this.last.extent ? MAX_AGE_MS : MIN_AGE_MS)) {
      this.last = { result: this.scan(db), extent, time: now };
    }
    return this.last.result;
  }
}
