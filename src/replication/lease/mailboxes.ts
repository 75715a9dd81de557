/** Carries the holder's announcements and the messages of this node's proxies over the broker. */
import type { Messenger } from "../../core/broker_interface.ts";
import {
  BROADCAST_ADDRESS,
  type Forwarding,
  isAddress,
  type Mailbox,
  type Offer,
  type Recipient,
} from "../../core/forwarding_interface.ts";
import type { Clock, Log } from "../../core/runtime_interface.ts";
import { decodeJsonFields, encodeJson } from "../../wire/bytes.ts";

const ANNOUNCEMENT_SUBJECT = "holder";
/** Much shorter than the silence that leads to a revocation, because a request to a dead holder has no known outcome. */
const OFFER_LIFETIME_MS = 1_000;
const WORKERS_LIFETIME_MS = 2_000;

/** What the holder broadcasts, as JSON. */
export interface Announcement {
  readonly ticket: number;
  /** Present if the holder accepts forwarded requests. */
  readonly address?: string | undefined;
  /** The names of the workers that keep the lease there. */
  readonly workers: readonly string[];
}

interface Entry {
  readonly address: string;
  readonly recipient: Recipient;
  isAccepting: boolean;
  unsubscribe?: (() => void) | undefined;
}

export class Mailboxes implements Forwarding {
  /** The ticket with which another node holds the lease, while this node could take it too. */
  private followedTicket: number | undefined;
  private readonly entries = new Set<Entry>();
  private messenger: Messenger | undefined;
  private forwardedCount = 0;
  private latest: (Announcement & { readonly receivedAt: number }) | undefined;

  /** @param wake runs the lease protocol. With "waiters", that is needed only if work waits for the lease. */
  constructor(private readonly clock: Clock, private readonly wake: (concerns: "waiters" | "holder") => void) {}

  get isEmpty(): boolean {
    return this.entries.size === 0;
  }

  get offer(): Offer | undefined {
    const latest = this.findAnnouncement(OFFER_LIFETIME_MS);
    return latest?.address === undefined ? undefined : { ticket: latest.ticket, address: latest.address };
  }

  /** Returns the number of requests that this node has forwarded since the previous call. */
  takeForwardedCount(): number {
    const count = this.forwardedCount;
    this.forwardedCount = 0;
    return count;
  }

  /** The workers that run on another node. */
  get remoteWorkers(): readonly string[] {
    return this.findAnnouncement(WORKERS_LIFETIME_MS)?.workers ?? [];
  }

  /** The proxy to offer. During a rolling deploy there are two, of which the newer one stays. */
  get acceptingAddress(): string | undefined {
    return this.messenger && [...this.entries].findLast(({ isAccepting }) => isAccepting)?.address;
  }

  /** Subscribes, unless that has been done. Subscriptions end with the broker connection. */
  connect(messenger: Messenger | undefined, log: Log): void {
    if (messenger === undefined || messenger === this.messenger) return;
    this.messenger = messenger;
    if (messenger.isExposed && !this.isEmpty) {
      log.warn("forwarded requests, with their cookies and passwords, reach the broker unencrypted; use a tls:// URL");
    }
    for (const entry of this.entries) this.subscribe(entry);
    messenger.subscribe(`${BROADCAST_ADDRESS}.in`, (data) => {
      if (data !== undefined) this.entries.forEach(({ recipient }) => recipient.onMessage(data));
    });
    messenger.subscribe(ANNOUNCEMENT_SUBJECT, (data) => {
      const announcement = data && parseAnnouncement(data);
      if (announcement === undefined) return log.debug("ignoring a malformed announcement of the lease's holder");
      // A node that does not know of its revocation yet must not hide its successor.
      if (announcement.ticket < (this.followedTicket ?? 0)) return;
      this.latest = { ...announcement, receivedAt: this.clock.now() };
      this.wake("waiters");
    });
  }

  announce(announcement: Announcement): void {
    this.messenger?.publish(ANNOUNCEMENT_SUBJECT, encodeJson(announcement));
  }

  get maxPayload(): number | undefined {
    return this.messenger?.maxPayload;
  }

  openMailbox(address: string, recipient: Recipient): Mailbox {
    const entry: Entry = { address, recipient, isAccepting: false };
    this.entries.add(entry);
    this.subscribe(entry);
    return {
      setAccepting: (isAccepting) => {
        entry.isAccepting = isAccepting;
        this.wake("holder");
      },
      send: (to, data, opening) => {
        if (opening === undefined) return void this.messenger?.publish(`${to}.in`, data);
        const { offer } = this;
        const isSent = offer?.ticket === opening.ticket && offer.address === to &&
          this.messenger?.publish(`${to}.in`, data, `${address}.${opening.id}`);
        if (isSent) this.forwardedCount++;
        else recipient.onUndelivered(opening.id);
      },
      close: () => {
        this.entries.delete(entry);
        entry.unsubscribe?.();
        this.wake("holder");
      },
    };
  }

  followHolder(ticket: number | undefined): void {
    this.followedTicket = ticket;
  }

  private subscribe(entry: Entry): void {
    const { address, recipient } = entry;
    entry.unsubscribe = this.messenger?.subscribe(`${address}.*`, (data, subject) => {
      if (data !== undefined) return recipient.onMessage(data);
      this.latest = undefined;
      recipient.onUndelivered(Number(subject.slice(address.length + 1)));
    });
  }

  private findAnnouncement(maxAgeMs: number): Announcement | undefined {
    const { latest } = this;
    if (latest === undefined || latest.ticket !== this.followedTicket) return undefined;
    return this.clock.now() - latest.receivedAt < maxAgeMs ? latest : undefined;
  }
}

function parseAnnouncement(data: Uint8Array): Announcement | undefined {
  const { ticket, address, workers } = decodeJsonFields(data);
  const isValid = typeof ticket === "number" && Number.isSafeInteger(ticket) &&
    (address === undefined || isAddress(address)) &&
    Array.isArray(workers) && workers.every((name) => typeof name === "string");
  return isValid ? { ticket, address, workers } : undefined;
}
