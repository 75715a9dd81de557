/**
 * Recognizes the messages that a node sent before it stopped and a tool dropped its change logs. Without their entries,
 * they look like changes that a rollback has undone (I8). Replaying them would overwrite the application's later writes,
 * whose entries were dropped too.
 */
import type { Delivery } from "../wire/acceptance.ts";
import { SentLog, type SentPart } from "./sent_log.ts";

export class LostEntries {
  private readonly lastSent: SentPart | undefined;
  private firstOtherSequence = Infinity;

  constructor(folder: string, shard: number) {
    this.lastSent = new SentLog(folder, shard).read().at(-1);
  }

  /**
   * Returns true if the tables already reflect a message. Call it for each message of the shard that changes rows: once
   * another one has been applied, this node's later changes must be replayed to take precedence over it.
   */
  isInTables({ message: { nonce, epoch, number }, sequence }: Delivery): boolean {
    const { lastSent } = this;
    const wasSent = nonce === lastSent?.nonce && (epoch - lastSent.epoch || number - lastSent.number) <= 0;
    if (!wasSent) this.firstOtherSequence = Math.min(this.firstOtherSequence, sequence);
    return sequence < this.firstOtherSequence;
  }
}
