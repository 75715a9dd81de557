/**
 * Carries requests across a change of their stream's leader. A new leader does not know the requests that its
 * predecessor received, so they would otherwise wait for their timeouts.
 */
import type { NatsConnection } from "@nats-io/transport-node";
import { isWithoutResponders } from "./errors.ts";
import { setResponseTimeout } from "./response_timeout.ts";
import { subscribeTo } from "./transport.ts";

/** A new leader announces itself on this subject, followed by the stream's name. */
export const LEADER_ELECTED_SUBJECT = "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED";
/** After its announcement, a leader subscribes to the stream's subjects and acknowledges what it has inherited. */
const TAKEOVER_MS = 20;
/** A planned transfer leaves a stream without a leader for less than this time. */
const TRANSFER_MS = 500;

export type RequestKind = "idempotent" | "once";

/** @param isEarlier true if the request began before the leader was announced */
type NewLeaderListener = (isEarlier: boolean) => void;

export class LeaderChanges {
  /** The unanswered requests of each stream, in the order in which they were sent. */
  readonly #pending = new Map<string, Set<NewLeaderListener>>();

  constructor(private readonly connection: NatsConnection) {}

  /**
   * Sends a request, and sends it again if it is unanswered when the stream gets a new leader.
   * @param kind a request that must run "once" fails instead, unless no server has received it
   */
  async request<T>(stream: string, kind: RequestKind, send: () => Promise<T>): Promise<T> {
    if (this.connection.info?.cluster === undefined) return await send();
    const pending = this.#pending.get(stream) ?? this.#subscribe(stream);
    const { promise, resolve, reject } = Promise.withResolvers<T>();
    let latest: Promise<T>;
    /** Set while the latest attempt is known to have reached no server. */
    let transferTimer: ReturnType<typeof setTimeout> | undefined;
    const attempt = (): void => {
      clearTimeout(transferTimer);
      transferTimer = undefined;
      const sent = latest = send();
      sent.then(resolve, (error) => {
        if (sent !== latest || !pending.has(onNewLeader)) return;
        if (isWithoutResponders(error)) transferTimer = setTimeout(() => reject(error), TRANSFER_MS);
        else reject(error);
      });
    };
    const onNewLeader: NewLeaderListener = (isEarlier) => {
      if (!isEarlier && transferTimer === undefined) return;
      if (kind === "idempotent" || transferTimer !== undefined) attempt();
      else reject(new Error("the stream's leader changed before it responded"));
    };
    attempt();
    pending.add(onNewLeader);
    try {
      return await promise;
    } finally {
      pending.delete(onNewLeader);
      clearTimeout(transferTimer);
    }
  }

  #subscribe(stream: string): Set<NewLeaderListener> {
    const pending = new Set<NewLeaderListener>();
    this.#pending.set(stream, pending);
    // If the subscription is denied, requests wait for their timeouts.
    subscribeTo(this.connection, `${LEADER_ELECTED_SUBJECT}.${stream}`, () => {
      const earlier = new Set(pending);
      setResponseTimeout(this.connection, TAKEOVER_MS, () => {
        for (const onNewLeader of pending) onNewLeader(earlier.has(onNewLeader));
      });
    });
    return pending;
  }
}
