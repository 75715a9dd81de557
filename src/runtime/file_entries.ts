/**
 * Renames and deletes files like the functions of node:fs, but waits for other programs to close them. Windows refuses
 * both operations while a virus scanner, a backup program or one of Marmot's own commands is reading the file. The code
 * rules require these functions.
 */
import fs from "node:fs";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { errorCode } from "../core/errors.ts";
import { retry, type RetryPolicy } from "../core/retry.ts";

/** A synchronous wait stops the whole node, so it must stay well below the timeouts of its peers. */
const SHARING_WAIT_MS = 3_000;
const RETRY_MS = 10;
/** A sharing violation is EBUSY. Replacing an open file, or moving a directory that contains one, is a denied access. */
const IN_USE_CODES = ["EBUSY", "EPERM", "EACCES"];

/** A file stayed open in another program. `code` is that of the system's error. */
export class FileInUseError extends Error {
  override name = "FileInUseError";
  constructor(operation: string, readonly code: string, options: ErrorOptions) {
    super(
      `Cannot ${operation}: another program has it open, or access is denied (${code}). Close that program, or ` +
        "exclude the directory from virus scans and backups.",
      options,
    );
  }
}

/** Repeats operations that fail because a file is open. */
export class SharingRetries {
  /** The paths whose last wait was in vain. They get a single attempt, so that they do not stall the node each time. */
  private readonly stuck = new Set<string>();

  constructor(private readonly platform: string, private readonly waitMs: number = SHARING_WAIT_MS) {}

  /** @param operation completes "Cannot …" */
  runSync(operation: string, path: string, action: () => void): void {
    const policy = this.createPolicy(operation, path);
    for (let attempt = 0;; attempt++) {
      try {
        action();
        return void this.stuck.delete(path);
      } catch (error) {
        const delayMs = policy(error, attempt);
        if (delayMs === undefined) throw error;
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, delayMs);
      }
    }
  }

  async run(operation: string, path: string, action: () => Promise<void>): Promise<void> {
    await retry(action, this.createPolicy(operation, path), { sleep: (ms) => sleep(ms) });
    this.stuck.delete(path);
  }

  private createPolicy(operation: string, path: string): RetryPolicy {
    return (cause, attempt) => {
      const code = errorCode(cause) ?? "";
      if (this.platform !== "win32" || !IN_USE_CODES.includes(code)) return undefined;
      if (attempt * RETRY_MS < this.waitMs && !this.stuck.has(path)) return RETRY_MS;
      this.stuck.add(path);
      throw new FileInUseError(operation, code, { cause });
    };
  }
}

const retries = new SharingRetries(process.platform);

export function renameSync(from: string, to: string): void {
  retries.runSync(`move ${from} to ${to}`, to, () => fs.renameSync(from, to));
}

export function rename(from: string, to: string): Promise<void> {
  return retries.run(`move ${from} to ${to}`, to, () => fs.promises.rename(from, to));
}

export function rmSync(path: string, options: fs.RmOptions = {}): void {
  retries.runSync(`delete ${path}`, path, () => fs.rmSync(path, options));
}

export function rm(path: string, options: fs.RmOptions = {}): Promise<void> {
  return retries.run(`delete ${path}`, path, () => fs.promises.rm(path, options));
}

export function rmdirSync(path: string): void {
  retries.runSync(`delete ${path}`, path, () => fs.rmdirSync(path));
}

export function rmdir(path: string): Promise<void> {
  return retries.run(`delete ${path}`, path, () => fs.promises.rmdir(path));
}
