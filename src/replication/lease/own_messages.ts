/**
 * Determines since when other nodes can have seen this node's latest message. The time at which it is read back would be
 * too late on a lagging link, so that an exclusive holder would outlast its revocation.
 */
import type { MessageNumber } from "../stream/publisher.ts";

const isBefore = (a: MessageNumber, b: MessageNumber) => (a.epoch - b.epoch || a.number - b.number) < 0;

export class OwnMessages {
  /** The earliest time at which the stream can have stored the last message that was read back. */
  storedAt = -Infinity;
  /** The last message of each group that was sent at once, until it is read back. */
  private readonly sent: (MessageNumber & { readonly at: number })[] = [];
  private skipped: MessageNumber = { epoch: 0, number: 0 };
  /** The last message that was read back, with the broker's timestamp. */
  private last: { readonly time: number; readonly receivedAt: number } | undefined;

  /** Ignores the messages up to `newest`, whose send times have not been recorded. */
  skip(newest: MessageNumber): void {
    this.skipped = newest;
    this.sent.length = 0;
  }

  /** Records that the messages since the previous call, up to `newest`, were not sent before `at`. */
  recordSent(newest: MessageNumber, at: number): void {
    const previous = this.sent.at(-1);
    if (previous === undefined || isBefore(previous, newest)) this.sent.push({ ...newest, at });
  }

  /**
   * Call it for the accepted messages of this process, in order.
   * @param time the time at which the stream stored the message, by the broker's clock
   */
  recordReceived(message: MessageNumber, time: number, now: number): void {
    const { sent, last } = this;
    while (sent[0] !== undefined && isBefore(sent[0], message)) sent.shift();
    if (sent[0]?.epoch !== message.epoch || !isBefore(this.skipped, message)) return;
    const sentAt = sent[0].at;
    // On a slow link, a message waits behind the previous one. The broker's timestamps show for how long.
    const wasQueued = last !== undefined && sentAt < last.receivedAt;
    this.storedAt = wasQueued ? Math.min(now, Math.max(sentAt, this.storedAt + time - last.time)) : sentAt;
    this.last = { time, receivedAt: now };
  }
}
