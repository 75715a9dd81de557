/** Defines the permissions of Marmot's own files, and reads files that may not exist. */
import { readFileSync } from "node:fs";
import { errorCode } from "../core/errors.ts";

/** Marmot's files contain keys and rows, so only their owner has access. */
export const PRIVATE_FILE_MODE = 0o600;
export const PRIVATE_DIRECTORY_MODE = 0o700;

export function readIfExists(path: string): string | undefined {
  const bytes = readBytesIfExists(path);
  return bytes === undefined ? undefined : new TextDecoder().decode(bytes);
}

export function readBytesIfExists(path: string): Uint8Array | undefined {
  try {
    return readFileSync(path);
  } catch (error) {
    if (errorCode(error) === "ENOENT") return undefined;
    throw error;
  }
}
