/**
 * Implements age's passphrase recipient (https://age-encryption.org/v1) with the runtime's scrypt. The age library's
 * own scrypt is written in JavaScript, and would block replication for seconds.
 */
import { Buffer } from "node:buffer";
import { randomBytes, scrypt } from "node:crypto";
import { chacha20poly1305 } from "@noble/ciphers/chacha.js";
import { Decrypter, Encrypter, Stanza } from "age-encryption";
import { EXIT, MarmotError, unlessFailing } from "../../../core/errors.ts";
import { formatBytes } from "../../../core/format.ts";
import { getMemoryLimit, readFreeSwap } from "../../../runtime/memory_limit.ts";

const SALT_LABEL = "age-encryption.org/v1/scrypt";
const SALT_BYTES = 16;
const KEY_BYTES = 32;
const NONCE_BYTES = 12;
const BLOCK_SIZE = 8;
/** A damaged key must not exhaust the machine's memory. This factor needs 1 GiB. */
const MAX_WORK_FACTOR = 20;
/** The default of the age tools. Deriving a key takes about a second and 256 MiB. */
const WORK_FACTOR = 18;
/** Takes 64 MiB. It makes guessing four times cheaper, which a long passphrase outweighs. */
const LONG_PASSPHRASE_WORK_FACTOR = 16;
const LONG_PASSPHRASE_CHARACTERS = 32;
/** The least that the rest of the process needs. */
const PROCESS_BYTES = 48 * 2 ** 20;

/** @param workFactor The base-2 logarithm of scrypt's cost parameter. */
export function encryptWithPassphrase(text: string, passphrase: string, workFactor?: number): Promise<Uint8Array> {
  workFactor ??= [...passphrase].length >= LONG_PASSPHRASE_CHARACTERS ? LONG_PASSPHRASE_WORK_FACTOR : WORK_FACTOR;
  const encrypter = new Encrypter();
  encrypter.addRecipient({
    async wrapFileKey(fileKey) {
      const salt = randomBytes(SALT_BYTES);
      const cipher = await deriveCipher(passphrase, salt, workFactor);
      const args = ["scrypt", salt.toString("base64").replaceAll("=", ""), String(workFactor)];
      return [new Stanza(args, cipher.encrypt(fileKey))];
    },
  });
  return encrypter.encrypt(text);
}

/** @throws Error if the data is damaged or none of the passphrases is correct. */
export function decryptWithPassphrases(data: Uint8Array, passphrases: readonly string[]): Promise<string> {
  const decrypter = new Decrypter();
  for (const passphrase of passphrases) {
    decrypter.addIdentity({ unwrapFileKey: (stanzas) => unwrapFileKey(stanzas, passphrase) });
  }
  return decrypter.decrypt(data, "text");
}

/** Returns null if the passphrase is incorrect. */
async function unwrapFileKey([stanza, ...others]: readonly Stanza[], passphrase: string): Promise<Uint8Array | null> {
  const [, salt, workFactor] = /^scrypt (\S{22}) ([1-9]\d*)$/.exec(stanza?.args.join(" ") ?? "") ?? [];
  if (stanza === undefined || others.length > 0 || salt === undefined || Number(workFactor) > MAX_WORK_FACTOR) {
    throw new Error("the header is not that of a file encrypted with a passphrase");
  }
  const cipher = await deriveCipher(passphrase, Buffer.from(salt, "base64"), Number(workFactor));
  return unlessFailing(() => cipher.decrypt(stanza.body)) ?? null;
}

/** @throws MarmotError (refused) if the system would kill the process, without a message, for deriving such a key. */
export function requireMemory(workFactor: number, limitBytes: number): void {
  const neededBytes = 128 * BLOCK_SIZE * 2 ** workFactor + PROCESS_BYTES;
  if (neededBytes <= limitBytes) return;
  const alternative = `, or use a new store whose passphrase has at least ${LONG_PASSPHRASE_CHARACTERS} characters`;
  throw new MarmotError(
    `Cannot use the encrypted store: its key needs at least ${formatBytes(neededBytes)} of memory, but the limit is ` +
      `${formatBytes(limitBytes)}. Raise the limit${workFactor > LONG_PASSPHRASE_WORK_FACTOR ? alternative : ""}.`,
    EXIT.refused,
  );
}

async function deriveCipher(passphrase: string, salt: Uint8Array, workFactor: number) {
  requireMemory(workFactor, getMemoryLimit() + readFreeSwap());
  const cost = 2 ** workFactor;
  // scrypt needs slightly more than 128 bytes per block, which exceeds the default limit.
  const options = { N: cost, r: BLOCK_SIZE, p: 1, maxmem: 192 * cost * BLOCK_SIZE };
  const { promise, resolve, reject } = Promise.withResolvers<Uint8Array>();
  const labeledSalt = Buffer.concat([Buffer.from(SALT_LABEL), salt]);
  scrypt(passphrase, labeledSalt, KEY_BYTES, options, (error, key) => error ? reject(error) : resolve(key));
  // Bun's node:crypto lacks this cipher. Each key is used once, so the nonce is zero.
  return chacha20poly1305(await promise, new Uint8Array(NONCE_BYTES));
}
