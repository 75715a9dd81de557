/** Uploads and downloads a database file as compressed, checksummed chunks, in bounded memory. */
import { open } from "node:fs/promises";
import type { Clock, Log } from "../../core/runtime_interface.ts";
import type { Store } from "../../core/store_interface.ts";
import { damaged, type Manifest, type Piece, pieceName } from "./manifest.ts";
import { free, Packer, Unpacker } from "./chunk_workers.ts";

const PIECE_BYTES = 4 * 1024 * 1024;
/** The number of chunks in flight, which bounds memory use. */
const AT_ONCE = 3;
/** After each chunk, a throttled upload sleeps this many times as long as the chunk took. */
const REST = 4;
const SAY_MS = 5_000;

export interface Work {
  readonly store: Store;
  readonly clock: Clock;
  readonly log: Log;
  readonly signal: AbortSignal;
}

/**
 * Uploads the file at `path` as the chunks of snapshot `id`.
 * @param isThrottled Idle most of the time, to leave the broker and its disk available for replication.
 * @returns The chunk list and the total compressed size in bytes.
 */
export async function storePieces(
  path: string,
  bytes: number,
  id: string,
  { store, clock, log, signal }: Work,
  isGentle: boolean,
): Promise<{ readonly pieces: readonly Piece[]; readonly stored: number }> {
  const pieces = new Array<Piece>(Math.ceil(bytes / PIECE_BYTES));
  const say: Log["info"] = (...said) => isGentle ? log.debug(...said) : log.info(...said);
  const progress = new Progress("uploading snapshot", bytes, clock, say);
  let stored = 0;
  const atOnce = isGentle ? 1 : AT_ONCE;
  await using packer = new Packer(path, atOnce);
  await eachPiece(pieces.length, atOnce, signal, async (place, stop) => {
    const begun = clock.now();
    const at = place * PIECE_BYTES;
    const length = Math.min(PIECE_BYTES, bytes - at);
    const { digest, data } = await packer.pack(at, length, stop);
    await store.put(pieceName(id, place), data, stop);
    pieces[place] = { digest, bytes: length };
    stored += data.length;
    free(data);
    progress.add(length);
    if (isGentle) await clock.sleep((clock.now() - begun) * REST, stop);
  });
  return { pieces, stored };
}

/**
 * Downloads a snapshot into the existing file at `path`. Chunks that the file already contains from an interrupted
 * attempt are verified and not downloaded again.
 */
export async function fetchPieces(
  path: string,
  manifest: Manifest,
  pieces: readonly Piece[],
  { store, clock, log, signal }: Work,
): Promise<void> {
  const { id, bytes } = manifest;
  const progress = new Progress("downloading snapshot", bytes, clock, (...said) => log.info(...said));
  await using unpacker = new Unpacker(path, AT_ONCE);
  await using file = await open(path, "r+");
  const { size } = await file.stat();
  await eachPiece(pieces.length, AT_ONCE, signal, async (place, stop) => {
    const [at, piece, name] = [place * PIECE_BYTES, pieces[place]!, pieceName(id, place)];
    if (at + piece.bytes > size || !await unpacker.isThere(at, piece, stop)) {
      const data = await store.get(name, stop);
      if (data === undefined) throw damaged(store, id, `${name} is missing`);
      if (!await unpacker.write(at, piece, data)) throw damaged(store, id, `${name} is damaged`);
    }
    progress.add(piece.bytes);
  });
  // Discard trailing data from an earlier attempt, and make the file durable.
  await file.truncate(bytes);
  await file.sync();
}

/** Runs `work` for each chunk index with limited concurrency. The first failure aborts the rest and is rethrown. */
async function eachPiece(
  count: number,
  atOnce: number,
  signal: AbortSignal,
  work: (place: number, stop: AbortSignal) => Promise<void>,
): Promise<void> {
  const failed = new AbortController();
  const stop = AbortSignal.any([signal, failed.signal]);
  let next = 0;
  const inTurn = async () => {
    while (next < count) {
      stop.throwIfAborted();
      await work(next++, stop);
    }
  };
  const turns = Array.from({ length: atOnce }, () =>
    inTurn().catch((error) => {
      if (!stop.aborted) failed.abort(error);
    }));
  await Promise.all(turns);
  stop.throwIfAborted();
}

/** Periodically logs a transfer's progress, speed and estimated remaining time. */
class Progress {
  private done = 0;
  private readonly start: number;
  private saidAt: number;

  constructor(
    private readonly says: string,
    private readonly bytes: number,
    private readonly clock: Clock,
    private readonly say: Log["info"],
  ) {
    this.start = this.saidAt = clock.now();
  }

  add(bytes: number): void {
    this.done += bytes;
    const now = this.clock.now();
    if (now - this.saidAt < SAY_MS || this.done === this.bytes) return;
    this.saidAt = now;
    const rate = this.done / (now - this.start);
    const left = Math.ceil((this.bytes - this.done) / rate / 1_000);
    this.say(this.says, {
      done: `${Math.floor(100 * this.done / this.bytes)} %`,
      megabytes: Math.round(this.done / 1e6),
      megabytesPerSecond: Math.round(rate / 1e3),
      secondsLeft: left,
    });
  }
}
