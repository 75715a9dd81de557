/** Defines the permissions of Marmot's own files, and reads files that may not exist or may be too large. */
import { Buffer } from "node:buffer";
import { closeSync, constants, openSync, readFileSync, readSync, statSync } from "node:fs";
import process from "node:process";
import { errorCode, errorMessage, EXIT, MarmotError, unlessFailing } from "../core/errors.ts";

/** Windows has access lists instead. The mode that it reports lets everyone write, and must not reach another node. */
export const HAS_MODES: boolean = process.platform !== "win32";
/** Marmot's files contain keys and rows, so only their owner has access. */
export const PRIVATE_FILE_MODE = 0o600;
export const PRIVATE_DIRECTORY_MODE = 0o700;
/** The bits of a mode that apply to a data file. */
export const READ_WRITE_BITS = 0o666;
const GROUP_PERMISSIONS = 0o070;
const OTHER_PERMISSIONS = 0o007;
/** The limit for a file that an option names. The largest valid one, a bundle of all public CAs, is a quarter of it. */
const MAX_OPTION_FILE_BYTES = 1024 * 1024;
const READ_ERRORS: Readonly<Record<string, string>> = {
  ENOENT: "no such file",
  EISDIR: "it is a directory",
  EACCES: "permission denied",
};

/**
 * Reads a configuration, invitation, secret or certificate. It stops at the limit, because the path may be wrong, and
 * pipes and devices have no size that could be checked first.
 * @param file a path or an open descriptor
 */
export function readOptionFile(file: string | number): Buffer {
  const descriptor = typeof file === "string" ? openSync(file, "r") : file;
  try {
    const buffer = Buffer.alloc(MAX_OPTION_FILE_BYTES + 1);
    for (let size = 0; size < buffer.length;) {
      const count = readSync(descriptor, buffer, size, buffer.length - size, null);
      if (count === 0) return Buffer.from(buffer.subarray(0, size));
      size += count;
    }
    throw new Error("it is larger than 1 MiB");
  } finally {
    if (descriptor !== file) closeSync(descriptor);
  }
}

/**
 * Reads the text of a file that an option names, with LF line endings.
 * @throws MarmotError (usage)
 */
export function readText(path: string, option: string): string {
  let bytes: Uint8Array;
  try {
    bytes = readOptionFile(path);
  } catch (cause) {
    const code = errorCode(cause) ?? errorMessage(cause);
    const message = `Cannot read ${path}: ${READ_ERRORS[code] ?? code}. Check the path given with ${option}.`;
    throw new MarmotError(message, EXIT.usage, { cause });
  }
  return decodeText(bytes, path);
}

/** @throws MarmotError (usage) unless the bytes are UTF-8 */
export function decodeText(bytes: Uint8Array, path: string): string {
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes).replaceAll("\r\n", "\n");
  } catch (cause) {
    throw new MarmotError(`Cannot read ${path}: it is not UTF-8. Save it as UTF-8 text.`, EXIT.usage, { cause });
  }
}

export function readIfExists(path: string): string | undefined {
  const bytes = readBytesIfExists(path);
  return bytes === undefined ? undefined : new TextDecoder().decode(bytes);
}

/** Reads one of Linux's virtual files. It is empty on other systems, and if a sandbox hides it. */
export function readIfAvailable(path: string): string {
  return unlessFailing(() => readFileSync(path, "utf8")) ?? "";
}

export function readBytesIfExists(path: string): Uint8Array | undefined {
  return unlessFailing(() => readFileSync(path), (error) => errorCode(error) === "ENOENT");
}

/** Returns a file's size in bytes, or 0 if it does not exist. */
export function readFileSize(path: string): number {
  return statSync(path, { throwIfNoEntry: false })?.size ?? 0;
}

/**
 * Returns the mode for a copy that grants no wider access than its source. If the copy has another group, that group
 * gets the source's permissions for other users.
 */
export function chooseCopyMode(
  copy: string,
  { mode, gid }: { readonly mode: number; readonly gid?: number | undefined },
): number {
  const groupMode = statSync(copy).gid === gid ? mode : mode << 3;
  return PRIVATE_FILE_MODE | groupMode & GROUP_PERMISSIONS | mode & OTHER_PERMISSIONS;
}

/** Opens a path that another user controls, for reading. It follows no link and does not wait for a pipe. */
export function openUntrusted(path: string): number {
  return openSync(path, constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK);
}

/** Reads a JSON file that a node keeps rewriting. Returns undefined if a power failure has left it incomplete. */
export function readReportFile<T>(path: string): T | undefined {
  const text = readIfExists(path);
  return unlessFailing(() => text === undefined ? undefined : JSON.parse(text) as T);
}

/** Lets `using` close a file descriptor. */
export function closeOnExit(descriptor: number): Disposable & { readonly descriptor: number } {
  return { descriptor, [Symbol.dispose]: () => closeSync(descriptor) };
}
