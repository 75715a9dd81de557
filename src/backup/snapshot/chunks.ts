/** A database file in pieces: compressed, each with its checksum, a few at a time so that memory is bounded. */
import { open } from "node:fs/promises";
import type { Clock, Log } from "../../core/runtime_interface.ts";
import type { Store } from "../../core/store_interface.ts";
import { damaged, type Manifest, type Piece, pieceName } from "./manifest.ts";
import { free, Packer, Unpacker } from "./chunk_workers.ts";

const PIECE_BYTES = 4 * 1024 * 1024;
/** Pieces in memory; each needs its own bytes, or those that are compressed */
const AT_ONCE = 3;
/** What nobody waits for rests so many times as long as it works */
const REST = 4;
/** How often progress is logged, ms */
const SAY_MS = 5_000;

export interface Work {
  readonly store: Store;
  readonly clock: Clock;
  readonly log: Log;
  readonly signal: AbortSignal;
}

/**
 * @param isGentle leave the broker and its disk to others for most of the time
 * @returns the pieces, and how many bytes the store holds of them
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
  const progress = new Progress("storing the snapshot", bytes, clock, say);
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
 * Writes the file that pieces were made of. What is there already, from an attempt that was interrupted, is compared, and only
 * the rest is fetched.
 */
export async function fetchPieces(
  path: string,
  manifest: Manifest,
  pieces: readonly Piece[],
  { store, clock, log, signal }: Work,
): Promise<void> {
  const { id, bytes } = manifest;
  const progress = new Progress("restoring the snapshot", bytes, clock, (...said) => log.info(...said));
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
  // nothing behind it stays, and a power cut takes nothing of it
  await file.truncate(bytes);
  await file.sync();
}

/** Runs `work` for each place, a few at once. When one fails the others are stopped, and it is that failure that rejects. */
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

/** Says from time to time how far something is, how fast, and how long it will take. */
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
