/**
 * Lists the database pages that were written between two snapshots, from the frame headers in the WAL. The layout is
 * described at sqlite.org/fileformat.html#walformat.
 */
import type { Database, Statement, WalGuard } from "../../core/database_interface.ts";
import { sqliteVersion, unlessLocked } from "./connection.ts";
import { prepareCheckpoint } from "./pragmas.ts";

const WAL_HEADER_BYTES = 32;
const WAL_PAGE_SIZE_OFFSET = 8;
const WAL_SALT_OFFSET = 16;
const FRAME_HEADER_BYTES = 24;
const FRAME_SALT_OFFSET = 8;
/** Earlier versions of SQLite run a checkpoint when they are asked for the length of the WAL. */
const FIRST_NOOP_MINOR_VERSION = 51;

/** The end of a committed transaction in the WAL. Only a reset, which changes the salt, can overwrite earlier frames. */
export interface WalPosition {
  readonly salt: bigint;
  readonly pageBytes: number;
  readonly frames: number;
}

export class WalPages {
  private readonly bytes = new Uint8Array(WAL_HEADER_BYTES);
  private readonly view = new DataView(this.bytes.buffer);

  private constructor(private readonly guard: WalGuard, private readonly noopCheckpoint: Statement) {}

  /** Returns undefined if this connection cannot inspect the WAL. */
  static create(db: Database): WalPages | undefined {
    const isSupported = db.walGuard !== undefined && Number(sqliteVersion().split(".")[1]) >= FIRST_NOOP_MINOR_VERSION;
    return isSupported ? new WalPages(db.walGuard!, prepareCheckpoint(db, "NOOP")) : undefined;
  }

  /**
   * Returns a position that every later snapshot includes, or undefined if the WAL is empty or locked. Call this outside
   * a transaction.
   */
  readPosition(): WalPosition | undefined {
    // Read the salt first. After a reset in between, the position then matches no WAL.
    const salt = this.readSalt();
    if (salt === undefined) return undefined;
    const pageBytes = this.view.getUint32(WAL_PAGE_SIZE_OFFSET);
    return unlessLocked(() => {
      const frames = Number(this.noopCheckpoint.get()![1]);
      return frames < 0 ? undefined : { salt, pageBytes, frames };
    });
  }

  /**
   * Returns the numbers of all pages that were written after `from`. Call this after starting a snapshot. The result may
   * also include pages of later, unfinished or rolled back transactions.
   * @returns undefined if the WAL was reset since, or has grown by more than `maxFrames`.
   */
  listPagesAfter(from: WalPosition, maxFrames: number): Set<number> | undefined {
    const pages = new Set<number>();
    for (let frame = from.frames;; frame++) {
      const offset = WAL_HEADER_BYTES + frame * (FRAME_HEADER_BYTES + from.pageBytes);
      const isCurrent = this.guard.readWal(this.bytes, offset) &&
        this.view.getBigUint64(FRAME_SALT_OFFSET) === from.salt;
      if (!isCurrent) break;
      if (frame - from.frames >= maxFrames) return undefined;
      pages.add(this.view.getUint32(0));
    }
    // A reset rewrites the header before any frame, so an unchanged salt shows that no frame was missed.
    return this.readSalt() === from.salt ? pages : undefined;
  }

  private readSalt(): bigint | undefined {
    return this.guard.readWal(this.bytes, 0) ? this.view.getBigUint64(WAL_SALT_OFFSET) : undefined;
  }
}
