/**
 * Wraps a KV bucket and adds two features that @nats-io/kv lacks: TTLs on updates, and a compare-and-set that reports
 * conflicts.
 */
import { jetstream, type JetStreamClient, type JetStreamManager, type MsgRequest } from "@nats-io/jetstream";
import type { KV } from "@nats-io/kv";
import { headers, type Msg } from "@nats-io/transport-node";
import type { NatsLink } from "./connection.ts";
import { JETSTREAM, jetStreamCode } from "./errors.ts";
import type { RequestKind } from "./leader_changes.ts";
import { subscribeTo } from "./transport.ts";

/** Long enough to cover a leader election. */
const REQUEST_TIMEOUT_MS = 5_000;
/** Without a limit, the lease of every node that ever ran would leave a marker. */
const DELETE_MARKER_TTL = "10m";
/** The header that carries the expected revision of a compare-and-set. */
export const EXPECTED_REVISION_HEADER = "Nats-Expected-Last-Subject-Sequence";

/** A key's value and revision. A deleted or expired key has a revision but no value. */
export interface KvEntry {
  readonly text: string | undefined;
  /** Zero if the key never existed or its delete marker has expired. */
  readonly revision: number;
}

export class KvStore {
  /** Called when a write is sent. The function that it returns receives the new revision if the write succeeds. */
  onOwnWrite: ((key: string) => (revision: number) => void) | undefined;
  readonly #client: JetStreamClient;

  constructor(
    readonly link: NatsLink,
    private readonly manager: JetStreamManager,
    private readonly kv: KV,
    private readonly bucket: string,
  ) {
    this.#client = jetstream(link.connection);
  }

  /** Returns the subject on which updates to a key are published. */
  #subject(key: string): string {
    return `$KV.${this.bucket}.${key}`;
  }

  /**
   * Calls `listener` with each attempt to write a matching key, before it is stored or rejected.
   * @returns a function that unsubscribes
   */
  subscribe(pattern: string, listener: (message: Msg) => void): () => void {
    return subscribeTo(this.link.connection, this.#subject(pattern), listener);
  }

  /** Sends a value to the listeners of `onAnnouncement` without storing it. Unlike writes, it reaches leaf nodes. */
  announce(key: string, text: string): void {
    if (this.link.connected) this.link.connection.publish(this.#announcementSubject(key), text);
  }

  /** @returns a function that unsubscribes */
  onAnnouncement(pattern: string, listener: (message: Msg) => void): () => void {
    return subscribeTo(this.link.connection, this.#announcementSubject(pattern), listener);
  }

  /** Every user who can make requests may publish and subscribe below `_INBOX`. */
  #announcementSubject(key: string): string {
    return `_INBOX.${this.bucket}.${key}`;
  }

  async get(key: string): Promise<KvEntry & { readonly time?: string }> {
    const entry = await this.#request("idempotent", () => this.kv.get(key));
    if (entry === null) return { text: undefined, revision: 0 };
    const text = entry.operation === "PUT" ? entry.string() : undefined;
    return { text, revision: entry.revision, time: entry.created.toISOString() };
  }

  /** Returns the matching key with the lowest revision above `revision`, if there is one. */
  async findNextWrite(pattern: string, revision: number): Promise<{ key: string; revision: number } | undefined> {
    const query: MsgRequest & { next_by_subj: string } = { seq: revision + 1, next_by_subj: this.#subject(pattern) };
    const stored = await this.#request("idempotent", () => this.manager.streams.getMessage(`KV_${this.bucket}`, query));
    return stored === null ? undefined : { key: stored.subject.slice(this.#subject("").length), revision: stored.seq };
  }

  /** Returns the last part of each key with this prefix, including deleted keys that still have a marker. */
  async listSuffixes(prefix: string): Promise<string[]> {
    const query = { subjects_filter: this.#subject(`${prefix}*`) };
    const { state } = await this.#request("idempotent", () => this.manager.streams.info(`KV_${this.bucket}`, query));
    return Object.keys(state.subjects ?? {}).map((subject) => subject.slice(this.#subject(prefix).length));
  }

  /** Announces the value, and writes the key whatever its revision. */
  async put(key: string, text: string): Promise<void> {
    this.announce(key, text);
    await this.#request("once", () => this.#publish(key, text, undefined, undefined));
  }

  /** Writes the key if it is still at `revision`. Returns the new revision, or undefined on a conflict. */
  async set(key: string, text: string, revision: number, ttlMs?: number): Promise<number | undefined> {
    return await this.#compareAndSet(() => this.#publish(key, text, revision, ttlMs));
  }

  /** Deletes the key if it is still at `revision`. Returns false on a conflict. */
  async delete(key: string, revision: number): Promise<boolean> {
    const marker = { headers: headers(), expect: { lastSubjectSequence: revision }, ttl: DELETE_MARKER_TTL };
    marker.headers.set("KV-Operation", "DEL");
    const publish = async () => (await this.#client.publish(this.#subject(key), "", marker)).seq;
    return await this.#compareAndSet(publish) !== undefined;
  }

  #request<T>(kind: RequestKind, send: () => Promise<T>): Promise<T> {
    return this.link.request(() => this.link.leaderChanges.request(`KV_${this.bucket}`, kind, send));
  }

  async #publish(key: string, text: string, revision: number | undefined, ttlMs: number | undefined): Promise<number> {
    const onStored = this.onOwnWrite?.(key);
    const { seq } = await this.#client.publish(this.#subject(key), text, {
      timeout: REQUEST_TIMEOUT_MS,
      ...(revision === undefined ? {} : { expect: { lastSubjectSequence: revision } }),
      ...(ttlMs === undefined ? {} : { ttl: `${Math.ceil(ttlMs / 1_000)}s` }),
    });
    onStored?.(seq);
    return seq;
  }

  async #compareAndSet(operation: () => Promise<number>): Promise<number | undefined> {
    try {
      return await this.#request("once", operation);
    } catch (error) {
      const code = jetStreamCode(error);
      if (code === JETSTREAM.wrongLastSequence || code === JETSTREAM.wrongLastSequenceUnknown) return undefined;
      throw error;
    }
  }
}
