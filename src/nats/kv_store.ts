/**
 * Wraps a KV bucket and adds two features that @nats-io/kv lacks: TTLs on updates, and a compare-and-set that reports
 * conflicts.
 */
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream, type JetStreamClient } from "@nats-io/jetstream";
import type { KV } from "@nats-io/kv";
import type { NatsLink } from "./connection.ts";
import { JETSTREAM, jetStreamCode } from "./errors.ts";

/** Long enough to cover a leader election. */
const REQUEST_TIMEOUT_MS = 5_000;
/** Initial poll delay, which doubles after each attempt. A cluster normally commits a change within milliseconds. */
const COMMIT_POLL_INTERVAL_MS = 5;
const COMMIT_TIMEOUT_MS = 2_000;
/** The header that carries the expected revision of a compare-and-set. */
const EXPECTED_REVISION_HEADER = "Nats-Expected-Last-Subject-Sequence";

/** A key's value and revision. A deleted or expired key has a revision but no value. */
export interface KvEntry {
  readonly text: string | undefined;
  /** Zero if the key never existed or its delete marker has expired. */
  readonly revision: number;
}

export class KvStore {
  readonly #client: JetStreamClient;

  constructor(readonly link: NatsLink, private readonly kv: KV, private readonly bucket: string) {
    this.#client = jetstream(link.connection);
  }

  /** Returns the subject on which updates to a key are published. */
  #subject(key: string): string {
    return `$KV.${this.bucket}.${key}`;
  }

  /**
   * Calls `listener` when a change to the key becomes readable, and after a reconnect. Subscribers see a change as soon
   * as it is published, but it is readable only after a majority of servers has stored it. Returns a function that
   * unsubscribes.
   */
  onChange(key: string, listener: () => void): () => void {
    const waitForCommit = async (revision: number) => {
      for (let delayMs = COMMIT_POLL_INTERVAL_MS; delayMs < COMMIT_TIMEOUT_MS; delayMs *= 2) {
        if ((await this.get(key)).revision > revision) return;
        await sleep(delayMs);
      }
    };
    // Subscribing to the key's subject avoids keeping a JetStream consumer.
    const subscription = this.link.connection.subscribe(this.#subject(key), {
      callback: (error, { headers }) => {
        // Errors are ignored because the listener reads the key itself and will encounter them there.
        if (error === null) {
          void waitForCommit(Number(headers?.get(EXPECTED_REVISION_HEADER) || 0)).catch(() => {}).then(listener);
        }
      },
    });
    const stopWatchingLink = this.link.onChange((connected) => connected && listener());
    return () => {
      stopWatchingLink();
      subscription.unsubscribe();
    };
  }

  async get(key: string): Promise<KvEntry> {
    const entry = await this.link.request(() => this.kv.get(key));
    if (entry === null) return { text: undefined, revision: 0 };
    return { text: entry.operation === "PUT" ? entry.string() : undefined, revision: entry.revision };
  }

  /** Writes the key if it is still at `revision`. Returns the new revision, or undefined on a conflict. */
  async set(key: string, text: string, revision: number, ttlMs?: number): Promise<number | undefined> {
    return await this.#compareAndSet(() =>
      this.#client.publish(this.#subject(key), text, {
        timeout: REQUEST_TIMEOUT_MS,
        expect: { lastSubjectSequence: revision },
        ...(ttlMs === undefined ? {} : { ttl: `${Math.ceil(ttlMs / 1_000)}s` }),
      }).then((ack) => ack.seq)
    );
  }

  /** Deletes the key if it is still at `revision`. Returns false on a conflict. */
  async delete(key: string, revision: number): Promise<boolean> {
    return await this.#compareAndSet(() => this.kv.delete(key, { previousSeq: revision }).then(() => 1)) !== undefined;
  }

  async #compareAndSet(operation: () => Promise<number>): Promise<number | undefined> {
    try {
      return await this.link.request(operation);
    } catch (error) {
      const code = jetStreamCode(error);
      if (code === JETSTREAM.wrongLastSequence || code === JETSTREAM.wrongLastSequenceUnknown) return undefined;
      throw error;
    }
  }
}
