/** Keeps the content of uploads in the data directory, as one file for each block, named by its SHA-256. */
import { Buffer } from "node:buffer";
import { randomUUID } from "node:crypto";
import { existsSync, type Stats, statSync } from "node:fs";
import { readdir, readFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import { unlessMissing } from "../../core/errors.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { createDirectoryDurably, writeFileAtomicAsync } from "../../runtime/atomic_file.ts";
import { rm } from "../../runtime/file_entries.ts";
import { blocksPath } from "../../state/site_file.ts";

/** Only a file's last block is shorter. */
export const BLOCK_BYTES: number = 2 ** 20;

export function isDigest(text: string): boolean {
  return /^[0-9a-f]{64}$/.test(text);
}

/** It has no state of its own, so commands can use it beside the node. */
export class BlockStore {
  readonly folder: string;

  /** @param filesPath the database whose rows name the blocks */
  constructor(filesPath: string) {
    this.folder = blocksPath(filesPath);
  }

  has(digest: string): boolean {
    return existsSync(this.locate(digest));
  }

  stat(digest: string): Stats | undefined {
    return statSync(this.locate(digest), { throwIfNoEntry: false });
  }

  /** Returns undefined if the block is missing. A damaged one is removed, so that the node fetches it again. */
  async read(digest: string): Promise<Uint8Array | undefined> {
    const data = await this.readUnverified(digest);
    if (data === undefined || sha256Hex(data) === digest) return data;
    await rm(this.locate(digest), { force: true });
    return undefined;
  }

  /** Like `has`, but also detects damage. */
  async holds(digest: string, data: Uint8Array): Promise<boolean> {
    const stored = this.has(digest) ? await this.readUnverified(digest) : undefined;
    return stored !== undefined && Buffer.compare(stored, data) === 0;
  }

  /** For a caller that verifies the whole file. */
  readUnverified(digest: string): Promise<Uint8Array | undefined> {
    return readFile(this.locate(digest)).catch(unlessMissing);
  }

  /** Stores a block durably, which also restarts the time until its removal. The caller has verified the digest. */
  async write(digest: string, data: Uint8Array): Promise<void> {
    const file = this.locate(digest);
    const temporary = `${file}.${randomUUID()}`;
    createDirectoryDurably(dirname(file));
    try {
      await writeFileAtomicAsync(file, data, temporary);
    } catch (error) {
      await rm(temporary, { force: true });
      throw error;
    }
  }

  /** Yields the path of every block, and of the temporary files that a crash has left. */
  async *listFiles(): AsyncGenerator<string> {
    for (const group of await readdir(this.folder).catch(unlessMissing) ?? []) {
      if (group.length > 1) continue;
      for (const name of await readdir(join(this.folder, group))) yield join(this.folder, group, name);
    }
  }

  locate(digest: string): string {
    if (!isDigest(digest)) throw new Error(`${JSON.stringify(digest)} is not the digest of a block`);
    return join(this.folder, digest[0]!, digest);
  }
}
