/**
 * Encrypts the contents of a store, but not its object names, with age.
 *
 * A key is generated on first use and kept in the store, encrypted with the passphrase, so each process runs the slow
 * passphrase check only once per key. Nodes that initialize a store concurrently each generate a key. All keys are
 * kept, because any of them may have been used. Every write first checks that the key still exists, and rewrites it if
 * the store was emptied or its disk is not mounted.
 */
import type { Decrypter, Encrypter } from "age-encryption";
import { EXIT, MarmotError } from "../../../core/errors.ts";
import { sha256Hex } from "../../../core/sha256.ts";
import type { Store } from "../../../core/store_interface.ts";

const KEYS_DIRECTORY = "keys";
const SNAPSHOTS_DIRECTORY = "snapshots";
const ARCHIVE_DIRECTORY = "messages";

/** The first bytes of every file encrypted with age. */
const AGE_HEADER = new TextEncoder().encode("age-encryption.org/");
const KEY_MISSING =
  `it is encrypted, but its key is missing. Restore its "${KEYS_DIRECTORY}" directory, or use another store`;

/** Loads the age library on demand, because most processes never use an encrypted store. */
const loadAge = () => import("age-encryption");
const loadPassphraseCipher = () => import("./passphrase.ts");

interface Keyring {
  /** Comma-separated names of the loaded keys. */
  readonly keyNames: string;
  /** Name of the key used for encryption. */
  readonly activeKey: string;
  readonly encrypter: Encrypter;
  readonly decrypter: Decrypter;
}

export class EncryptedStore implements Store {
  readonly description: string;
  private cachedKeyring: Promise<Keyring | undefined> | undefined;
  /** Keys by name, in both encrypted (`stored`) and decrypted (`identity`) form. */
  private readonly keyCache = new Map<string, { readonly stored: Uint8Array; readonly identity: string }>();

  /**
   * @param passphrases Any of them may decrypt a key, and the first encrypts new keys. Without a passphrase, the store
   * is unencrypted, and operations fail if it contains keys.
   */
  constructor(
    private readonly inner: Store,
    private readonly passphrases: readonly string[],
    private readonly workFactor?: number,
  ) {
    this.description = inner.description;
  }

  async put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void> {
    const keyring = await this.openForWrite(signal);
    await this.inner.put(name, keyring === undefined ? data : await keyring.encrypter.encrypt(data), signal);
  }

  async get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    const keyring = await this.open(signal);
    const data = await this.inner.get(name, signal);
    if (data === undefined) return data;
    if (keyring === undefined) {
      if (isEncrypted(data)) throw this.storeError(KEY_MISSING);
      return data;
    }
    const decrypt = ({ decrypter }: Keyring) => decrypter.decrypt(data, "uint8array").catch(() => undefined);
    // Data that cannot be decrypted is returned as an empty object, which the caller reports as damaged.
    return await decrypt(keyring) ?? await this.retryWithNewKeys(keyring, signal, decrypt) ?? new Uint8Array();
  }

  /** Runs `action` with reloaded keys if the key list has changed. Another node may have added a key. */
  private async retryWithNewKeys<T>(
    keyring: Keyring,
    signal: AbortSignal,
    action: (keyring: Keyring) => Promise<T>,
  ): Promise<T | undefined> {
    if ((await this.inner.list(KEYS_DIRECTORY, signal)).join() === keyring.keyNames) return undefined;
    this.cachedKeyring = undefined;
    const reloaded = await this.open(signal);
    return reloaded && await action(reloaded);
  }

  async has(name: string, signal: AbortSignal): Promise<boolean> {
    await this.open(signal);
    return await this.inner.has(name, signal);
  }

  async list(folder: string, signal: AbortSignal): Promise<string[]> {
    await this.open(signal);
    return await this.inner.list(folder, signal);
  }

  async remove(name: string, signal: AbortSignal): Promise<void> {
    await this.open(signal);
    await this.inner.remove(name, signal);
  }

  private open(signal: AbortSignal): Promise<Keyring | undefined> {
    const opening = this.cachedKeyring ??= this.readKeys(signal);
    // Do not cache a failure: the store may be only temporarily unreachable.
    opening.catch(() => this.cachedKeyring = undefined);
    return opening;
  }

  private async openForWrite(signal: AbortSignal): Promise<Keyring | undefined> {
    const opening = this.open(signal);
    const keyring = await opening;
    if (keyring === undefined || await this.inner.has(`${KEYS_DIRECTORY}/${keyring.activeKey}`, signal)) return keyring;
    if (this.cachedKeyring === opening) this.cachedKeyring = undefined;
    return await this.open(signal);
  }

  private async readKeys(signal: AbortSignal): Promise<Keyring | undefined> {
    const { inner, passphrases: [passphrase] } = this;
    let names = await inner.list(KEYS_DIRECTORY, signal);
    if (passphrase === undefined) {
      if (names.length === 0) return undefined;
      throw this.storeError("it is encrypted. Specify --store-passphrase-file");
    }
    if (names.length === 0) {
      await this.putKeys(passphrase, signal);
      names = await inner.list(KEYS_DIRECTORY, signal);
    }
    const [activeKey] = names;
    // The store was just emptied again. Data written without a stored key could never be decrypted.
    if (activeKey === undefined) throw this.storeError(KEY_MISSING);
    const age = await loadAge();
    const [encrypter, decrypter] = [new age.Encrypter(), new age.Decrypter()];
    for (const [index, name] of names.entries()) {
      const identity = await this.decryptKey(name, signal);
      if (index === 0) encrypter.addRecipient(await age.identityToRecipient(identity));
      decrypter.addIdentity(identity);
    }
    return { keyNames: names.join(), activeKey, encrypter, decrypter };
  }

  /** Writes the cached keys back to the store, or generates a key if none is cached. */
  private async putKeys(passphrase: string, signal: AbortSignal): Promise<void> {
    const { inner, keyCache } = this;
    const content = await this.readAnyObject(signal);
    if (content !== undefined && !(isEncrypted(content) && keyCache.size > 0)) {
      // Another node may have just created a key.
      if ((await inner.list(KEYS_DIRECTORY, signal)).length > 0) return;
      throw this.storeError(
        isEncrypted(content)
          ? KEY_MISSING
          : "it contains unencrypted snapshots. Use another store, or omit --store-passphrase-file",
      );
    }
    for (const [name, { stored }] of keyCache) await inner.put(`${KEYS_DIRECTORY}/${name}`, stored, signal);
    if (keyCache.size === 0) await this.generateKey(passphrase, signal);
  }

  /** Returns the contents of any manifest or archive segment, or undefined if the store has none. */
  private async readAnyObject(signal: AbortSignal): Promise<Uint8Array | undefined> {
    const { inner } = this;
    const clusters = (await inner.list(ARCHIVE_DIRECTORY, signal)).map((cluster) => `${ARCHIVE_DIRECTORY}/${cluster}`);
    for (const folder of [SNAPSHOTS_DIRECTORY, ...clusters]) {
      for (const name of await inner.list(folder, signal)) {
        const content = await inner.get(`${folder}/${name}`, signal);
        if (content !== undefined) return content;
      }
    }
    return undefined;
  }

  private async generateKey(passphrase: string, signal: AbortSignal): Promise<void> {
    const age = await loadAge();
    const { encryptWithPassphrase } = await loadPassphraseCipher();
    const identity = await age.generateIdentity();
    const stored = await encryptWithPassphrase(identity, passphrase, this.workFactor);
    const name = `${sha256Hex(stored).slice(0, 16)}.age`;
    await this.inner.put(`${KEYS_DIRECTORY}/${name}`, stored, signal);
    this.keyCache.set(name, { stored, identity });
  }

  private async decryptKey(name: string, signal: AbortSignal): Promise<string> {
    const cached = this.keyCache.get(name);
    if (cached !== undefined) return cached.identity;
    const stored = await this.inner.get(`${KEYS_DIRECTORY}/${name}`, signal) ?? new Uint8Array();
    const { decryptWithPassphrases } = await loadPassphraseCipher();
    try {
      const identity = await decryptWithPassphrases(stored, this.passphrases);
      this.keyCache.set(name, { stored, identity });
      return identity;
    } catch (cause) {
      if (cause instanceof MarmotError) throw cause;
      throw this.storeError("the passphrase is incorrect, or the store's keys are damaged", { cause });
    }
  }

  private storeError(reason: string, options?: ErrorOptions): MarmotError {
    return new MarmotError(`Cannot use the store ${this.description}: ${reason}.`, EXIT.refused, options);
  }
}

function isEncrypted(data: Uint8Array): boolean {
  return AGE_HEADER.every((byte, index) => data[index] === byte);
}
