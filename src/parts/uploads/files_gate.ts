/**
 * Holds back a batch until the broker has the site's new files. An application writes a file before the row that names
 * it, and never checks again, so the loss of this node must not leave the row alone.
 */
import { errorMessage } from "../../core/errors.ts";
import type { BatchGate, BatchGateOptions, SiteLink } from "../../replication/lease/site_link.ts";

/** A failing directory or a stalled stream of files must not stop replication. */
const MAX_ATTEMPTS = 4;
const MAX_WAIT_MS = 30_000;

/** A round stores the files that precede the entries scanned so far. Later entries wait for the next round. */
type Round = { readonly kind: "storing"; readonly since: number } | { readonly kind: "stored" };

export class FilesGate implements BatchGate {
  private round: Round | undefined;
  private failures = 0;

  constructor(private readonly site: SiteLink, private readonly options: BatchGateOptions) {}

  isOpen(): boolean {
    const { capture, runtime: { clock } } = this.options;
    if (this.round?.kind === "storing") {
      const isOverdue = clock.now() - this.round.since >= MAX_WAIT_MS;
      if (isOverdue) capture?.holdLaterMarks(false);
      return isOverdue;
    }
    // A site with files has one shard.
    if (this.round?.kind === "stored" && !capture?.isHeld(0)) return true;
    const storing = this.site.storeFilesFirst();
    capture?.holdLaterMarks(storing !== undefined);
    const since = clock.now();
    this.round = storing && { kind: "storing", since };
    if (storing !== undefined) void this.finishRound(storing, since);
    return storing === undefined;
  }

  private async finishRound(storing: Promise<void>, since: number): Promise<void> {
    const { wake, runtime: { clock, log } } = this.options;
    try {
      await storing;
      this.failures = 0;
    } catch (error) {
      // The file sync tries again by itself, and reports a lasting failure.
      log.debug("new files are unconfirmed", { reason: errorMessage(error) });
      this.failures = (this.failures + 1) % MAX_ATTEMPTS;
    }
    this.round = this.failures === 0 && clock.now() - since < MAX_WAIT_MS ? { kind: "stored" } : undefined;
    wake();
  }
}
