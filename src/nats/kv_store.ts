/** The keys of one KV bucket, with what @nats-io/kv lacks: a TTL on updates, and compare-and-set that tells who was first. */
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream, type JetStreamClient } from "@nats-io/jetstream";
import type { KV } from "@nats-io/kv";
import type { NatsLink } from "./connection.ts";
import { JETSTREAM, jetStreamCode } from "./errors.ts";

/** how long an answer may take; a leader may be being elected */
const REQUEST_TIMEOUT_MS = 5_000;
/** A cluster stores a change within milliseconds; each wait is twice the one before */
const STORED_POLL_MS = 5;
const STORED_TIMEOUT_MS = 2_000;
/** the revision that a compare-and-set names */
const EXPECTED = "Nats-Expected-Last-Subject-Sequence";

/** A value and the revision that a compare-and-set names; a key that was deleted or expired has only the revision. */
export interface Stored {
  readonly text: string | undefined;
  /** 0: there never was such a key, or its trace is gone */
  readonly revision: number;
}

export class KeyStore {
  readonly #client: JetStreamClient;

  constructor(readonly link: NatsLink, private readonly kv: KV, private readonly bucket: string) {
    this.#client = jetstream(link.connection);
  }

  /** What a change of a key is published on. */
  #subject(key: string): string {
    return `$KV.${this.bucket}.${key}`;
  }

  /**
   * Calls `listener` once a change can be read. All clients see it as soon as it is published, but in a cluster most servers have
   * to store it first. Called, too, when the connection is back. @returns a function that ends it
   */
  onChange(key: string, listener: () => void): () => void {
    const stored = async (revision: number) => {
      for (let wait = STORED_POLL_MS; wait < STORED_TIMEOUT_MS; wait *= 2) {
        if ((await this.get(key)).revision > revision) return;
        await sleep(wait);
      }
    };
    // the subject that the change itself is published on: no consumer has to be kept for it
    const subscription = this.link.connection.subscribe(this.#subject(key), {
      callback: (error, { headers }) => {
        // whoever listens reads it, and is told then that the broker is away
        if (error === null) void stored(Number(headers?.get(EXPECTED) || 0)).catch(() => {}).then(listener);
      },
    });
    const offLink = this.link.onChange((connected) => connected && listener());
    return () => {
      offLink();
      subscription.unsubscribe();
    };
  }

  async get(key: string): Promise<Stored> {
    const entry = await this.link.request(() => this.kv.get(key));
    if (entry === null) return { text: undefined, revision: 0 };
    return { text: entry.operation === "PUT" ? entry.string() : undefined, revision: entry.revision };
  }

  /** @returns the new revision, or undefined when the key is not at `revision` any more */
  async set(key: string, text: string, revision: number, ttlMs?: number): Promise<number | undefined> {
    return await this.#compareAndSet(() =>
      this.#client.publish(this.#subject(key), text, {
        timeout: REQUEST_TIMEOUT_MS,
        expect: { lastSubjectSequence: revision },
        ...(ttlMs === undefined ? {} : { ttl: `${Math.ceil(ttlMs / 1_000)}s` }),
      }).then((ack) => ack.seq)
    );
  }

  /** @returns whether it was still at `revision` */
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
