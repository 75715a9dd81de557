/** Keeps snapshots and blocks in the broker's object store, on their way to other nodes. This is not a backup. */
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream, type JetStreamClient } from "@nats-io/jetstream";
import { type ObjectStore, Objm } from "@nats-io/obj";
import { untilAborted } from "../core/async.ts";
import { BrokerUnreachableError } from "../core/errors.ts";
import type { BlockBucket } from "../core/store_interface.ts";
import type { NatsLink } from "./connection.ts";
import { jetStreamCode, wrapJetStreamError } from "./errors.ts";
import { type DownloadPace, ObjectDownload } from "./object_download.ts";
import { countChunks, encodeObjectName, ObjectUpload } from "./object_upload.ts";
import { retry, type RetryPolicy } from "../core/retry.ts";
import { systemClock } from "../runtime/system_runtime.ts";

/** Long enough to cover a leader election. */
const WRITE_TIMEOUT_MS = 30_000;
/** Applies to API calls only. If a leader dies, the response is lost and the next attempt finds the new leader. */
const READ_TIMEOUT_MS = 5_000;
const READ_ATTEMPTS = 6;
const MIN_MISSING_CHUNK_RETRY_MS = 20;
const MAX_MISSING_CHUNK_RETRY_MS = 500;
/** Metadata key for a bucket that can be lost safely, so it is not migrated when the brokers form a cluster. */
const EXPENDABLE_KEY = "marmot.expendable";
/** Metadata key for a bucket that has a size limit only because the account requires one. It is raised as needed. */
const GROWING_KEY = "marmot.growing";
/** The free space in such a bucket after its limit is raised. It fits all concurrent writes. */
const GROWTH_BYTES = 32 * 1024 * 1024;
/** An unfinished upload this old has lost its process. The server no longer knows its message IDs, so it could restart. */
const ABANDONED_UPLOAD_MS = 300_000;
const WRITE_ATTEMPTS = 3;
/** The server did not store a message, for example because the bucket is full. */
const STORE_FAILED_CODE = 10077;
const MAX_BYTES_REQUIRED_CODE = 10113;

export interface Bucket {
  readonly name: string;
  /** Returns the replica count. It is read when the bucket is created, because the cluster may have been resized. */
  readonly replicas: () => Promise<number>;
  /**
   * Size limit, or undefined for none. The server reserves this much storage or rejects the bucket, so the bucket never
   * uses space that the streams need.
   */
  readonly maxBytes?: number;
  /** For callers that retry, which then find a new leader sooner. */
  readonly writeTimeoutMs?: number;
  /** Each name ends with the SHA-256 of the content, so the store need not compute it again. */
  readonly isNamedByDigest?: boolean;
}

export function isExpendable({ metadata }: { readonly metadata?: Readonly<Record<string, string>> }): boolean {
  return metadata?.[EXPENDABLE_KEY] !== undefined;
}

export class NatsStore implements BlockBucket {
  readonly description: string;
  private opened = new Map<string, Promise<ObjectStore | undefined>>();
  /** Shared by concurrent writes, so that an update based on older usage cannot lower the limit. */
  private growing: Promise<boolean> | undefined;
  /** Interrupted transfers. A call removes the one that it resumes, so that concurrent calls never share one. */
  private readonly uploads = new WeakMap<Uint8Array, ObjectUpload>();
  private readonly downloads = new Map<string, ObjectDownload>();
  private readonly pace: DownloadPace = {};

  /** The bucket is created by the first write. */
  constructor(private readonly link: NatsLink, private readonly bucket: Bucket) {
    this.description = `the bucket ${bucket.name} on ${link.description}`;
    // A reconnect may reach a different server that does not have the bucket.
    link.onChange(() => this.opened = new Map());
  }

  async prepare(signal: AbortSignal): Promise<void> {
    await this.attempt("create a bucket", signal, () => this.create(this.client(READ_TIMEOUT_MS)));
  }

  /** After a BrokerUnreachableError, another call with the same name and `data` object resumes the upload. */
  async put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void> {
    const client = this.client(this.bucket.writeTimeoutMs ?? WRITE_TIMEOUT_MS);
    const interrupted = this.uploads.get(data);
    this.uploads.delete(data);
    const upload = interrupted?.name === name
      ? interrupted
      : new ObjectUpload(this.link, client, this.bucket.name, name, this.bucket.isNamedByDigest);
    try {
      await this.attempt(`store ${name}`, signal, async () => {
        const objects = await this.open("write", () => this.create(client));
        const replaced = await this.askLeader(() => objects!.info(name));
        await this.sendGrowingBucket(upload, data, signal);
        if (replaced !== null && replaced.nuid !== upload.nuid) await this.discardChunks(replaced.nuid);
      });
    } catch (error) {
      if (error instanceof BrokerUnreachableError && !signal.aborted) this.uploads.set(data, upload);
      else await this.discardChunks(upload.nuid);
      throw signal.aborted ? signal.reason : error;
    }
  }

  private async sendGrowingBucket(upload: ObjectUpload, data: Uint8Array, signal: AbortSignal): Promise<void> {
    for (let attempt = 1;; attempt++) {
      try {
        return await upload.send(data, signal);
      } catch (error) {
        if (jetStreamCode(error) !== STORE_FAILED_CODE || attempt === WRITE_ATTEMPTS) throw error;
        if (!await (this.growing ??= this.raiseLimit().finally(() => this.growing = undefined))) throw error;
      }
    }
  }

  private discardChunks(nuid: string): Promise<void> {
    return this.link.requestCleanup(() => this.purge(`C.${nuid}`));
  }

  private async purge(subject: string): Promise<void> {
    const { name } = this.bucket;
    const { streams } = await this.client(WRITE_TIMEOUT_MS).jetstreamManager(false);
    await this.askLeader(() => streams.purge(`OBJ_${name}`, { filter: `$O.${name}.${subject}` }));
  }

  private askLeader<T>(send: () => Promise<T>): Promise<T> {
    return this.link.leaderChanges.request(`OBJ_${this.bucket.name}`, "idempotent", send);
  }

  /** Makes room in a full bucket. Returns false if its limit is fixed. */
  private async raiseLimit(): Promise<boolean> {
    const { streams } = await this.client(WRITE_TIMEOUT_MS).jetstreamManager(false);
    const { config, state } = await streams.info(`OBJ_${this.bucket.name}`);
    if (config.metadata?.[GROWING_KEY] === undefined) return false;
    await streams.update(config.name, { max_bytes: Math.max(config.max_bytes, state.bytes + GROWTH_BYTES) });
    return true;
  }

  /** After a BrokerUnreachableError, another call with the same name resumes the download. */
  async get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    const read = this.read(`read ${name}`, signal, (objects) => this.download(objects, name, signal));
    return await untilAborted(read, signal);
  }

  private async download(objects: ObjectStore, name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    for (let delayMs = MIN_MISSING_CHUNK_RETRY_MS;; delayMs = Math.min(MAX_MISSING_CHUNK_RETRY_MS, 2 * delayMs)) {
      const info = await this.askLeader(() => objects.info(name));
      const interrupted = this.downloads.get(name);
      this.downloads.delete(name);
      if (info === null || info.deleted) return undefined;
      const download = interrupted?.info.nuid === info.nuid
        ? interrupted
        : new ObjectDownload(this.link, info, this.pace, !this.bucket.isNamedByDigest);
      let isOver = false;
      try {
        // A chunk is missing if the replica that responded lags, if the object is being removed or if it is damaged.
        isOver = await download.receive(signal) || delayMs === MAX_MISSING_CHUNK_RETRY_MS &&
            download.receivedChunks === await countChunks(this.client(READ_TIMEOUT_MS), info.bucket, info.nuid);
      } finally {
        if (!isOver && !signal.aborted) this.downloads.set(name, download);
      }
      if (isOver) return download.finish();
      await sleep(delayMs, undefined, { signal });
    }
  }

  async has(name: string, signal: AbortSignal): Promise<boolean> {
    return await this.read(`look up ${name}`, signal, (objects) => objects.info(name)) != null;
  }

  async list(folder: string, signal: AbortSignal): Promise<string[]> {
    const all = await this.read(`list ${folder}`, signal, () => this.listNames()) ?? [];
    const below = all.filter((name) => name.startsWith(`${folder}/`));
    return [...new Set(below.map((name) => name.slice(folder.length + 1).split("/")[0]!))].sort();
  }

  /**
   * Lists object names from the stream's subjects. The library's `list` fetches each object's metadata, which makes the
   * server load all objects into memory.
   */
  private async listNames(): Promise<string[]> {
    const { name } = this.bucket;
    const metadataPrefix = `$O.${name}.M.`;
    const manager = await this.client(READ_TIMEOUT_MS).jetstreamManager(false);
    const { state } = await manager.streams.info(`OBJ_${name}`, { subjects_filter: `${metadataPrefix}>` });
    return Object.keys(state.subjects ?? {}).map((subject) => decodeObjectName(subject.slice(metadataPrefix.length)));
  }

  async remove(name: string, signal: AbortSignal): Promise<void> {
    await this.attempt(`remove ${name}`, signal, async () => {
      const client = this.client(WRITE_TIMEOUT_MS);
      const info = await (await this.find(client))?.info(name);
      // The object does not exist.
      if (info === undefined || info === null) return;
      // Purge directly, because the library's `delete` leaves a marker that `listNames` would report as an object.
      for (const subject of [`M.${encodeObjectName(name)}`, `C.${info.nuid}`]) await this.purge(subject);
    });
  }

  async removeAll(names: readonly string[], signal: AbortSignal): Promise<boolean> {
    const [stream, prefix] = [`OBJ_${this.bucket.name}`, `$O.${this.bucket.name}.`];
    const expected = new Set(names.map((name) => `${prefix}M.${encodeObjectName(name)}`));
    return await this.read("release blocks", signal, async () => {
      const { streams } = await this.client(READ_TIMEOUT_MS).jetstreamManager(false);
      const { state, ts } = await this.askLeader(() => streams.info(stream, { subjects_filter: `${prefix}>` }));
      const subjects = Object.keys(state.subjects ?? {});
      const objects = subjects.filter((subject) => subject.startsWith(`${prefix}M.`));
      // A complete object has one subject for its metadata and one for its chunks.
      const isSettled = subjects.length === 2 * objects.length ||
        Date.parse(ts ?? "") - Date.parse(state.last_ts) > ABANDONED_UPLOAD_MS;
      if (!isSettled || !objects.every((subject) => expected.has(subject))) return false;
      if (state.messages > 0) await this.askLeader(() => streams.purge(stream, { seq: state.last_seq + 1 }));
      return true;
    }) ?? true;
  }

  /** Runs a read with retries. Returns undefined if the bucket does not exist. */
  private async read<T>(
    verb: string,
    signal: AbortSignal,
    action: (objects: ObjectStore) => Promise<T>,
  ): Promise<T | undefined> {
    const read = async () => {
      const objects = await this.open("read", () => this.find(this.client(READ_TIMEOUT_MS)));
      return objects && await action(objects);
    };
    const policy: RetryPolicy = (error, attempt) =>
      error instanceof BrokerUnreachableError && this.link.connected && attempt + 1 < READ_ATTEMPTS ? 0 : undefined;
    return await retry(() => this.attempt(verb, signal, read), policy, systemClock, signal);
  }

  private async attempt<T>(verb: string, signal: AbortSignal, action: () => Promise<T>): Promise<T> {
    signal.throwIfAborted();
    try {
      return await this.link.request(action);
    } catch (error) {
      // The bucket may have been deleted.
      this.opened = new Map();
      throw wrapJetStreamError(verb, error);
    }
  }

  private client(timeout: number): JetStreamClient {
    return jetstream(this.link.connection, { timeout });
  }

  /** Returns the cached bucket handle, or opens one. A missing bucket or a failure is not cached. */
  private async open(
    use: "read" | "write",
    find: () => Promise<ObjectStore | undefined>,
  ): Promise<ObjectStore | undefined> {
    const { opened } = this;
    const cached = opened.get(use);
    if (cached !== undefined) return await cached;
    const opening = find();
    opened.set(use, opening);
    const objects = await opening.catch((error) => {
      opened.delete(use);
      throw error;
    });
    if (objects === undefined) opened.delete(use);
    return objects;
  }

  private async find(client: JetStreamClient): Promise<ObjectStore | undefined> {
    try {
      return await new Objm(client).open(this.bucket.name);
    } catch (error) {
      if (error instanceof Error && /(object store|stream) not found/.test(error.message)) return undefined;
      throw error;
    }
  }

  private async create(client: JetStreamClient): Promise<ObjectStore> {
    const { name, maxBytes } = this.bucket;
    const replicas = await this.bucket.replicas();
    const limit = maxBytes === undefined ? {} : { max_bytes: maxBytes, metadata: { [EXPENDABLE_KEY]: "true" } };
    try {
      return await new Objm(client).create(name, { replicas, ...limit });
    } catch (error) {
      if (jetStreamCode(error) !== MAX_BYTES_REQUIRED_CODE) throw error;
      const metadata = { [GROWING_KEY]: "true" };
      return await new Objm(client).create(name, { replicas, max_bytes: GROWTH_BYTES, metadata });
    }
  }
}

function decodeObjectName(name: string): string {
  return atob(name.replaceAll("-", "+").replaceAll("_", "/"));
}
