/**
 * Encrypts the contents of a store, but not its object names, with age.
 *
 * A key is generated on first use and kept in the store, encrypted with the passphrase, so each process runs the slow
 * passphrase check only once per key. Nodes that initialize a store concurrently each generate a key. All keys are
 * kept, because any of them may have been used. Every write first checks that the key still exists, and rewrites it if
 * the store was emptied or its disk is not mounted.
 */
import { createHash } from "node:crypto";
import type { Decrypter, Encrypter } from "age-encryption";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";

const KEYS = "keys";
const SNAPSHOTS = "snapshots";
const MESSAGES = "messages";

/** The first bytes of every file encrypted with age. */
const SEALED = new TextEncoder().encode("age-encryption.org/");
const KEYLESS = `it is encrypted, but its key is missing. Restore its "${KEYS}" directory, or use another store`;

/** Loads the age library on demand, because most processes never use an encrypted store. */
const loadAge = () => import("age-encryption");

interface Seal {
  /** Comma-separated names of the loaded keys. */
  readonly keys: string;
  /** Name of the key used for encryption. */
  readonly own: string;
  readonly encrypter: Encrypter;
  readonly decrypter: Decrypter;
}

export class SealedStore implements Store {
  readonly description: string;
  private opened: Promise<Seal | undefined> | undefined;
  /** Keys by name, in both encrypted (`stored`) and decrypted (`identity`) form. */
  private readonly known = new Map<string, { readonly stored: Uint8Array; readonly identity: string }>();

  /** @param passphrase Undefined for an unencrypted store. Operations then fail if the store is encrypted. */
  constructor(private readonly inner: Store, private readonly passphrase: string | undefined) {
    this.description = inner.description;
  }

  async put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void> {
    const seal = await this.openToWrite(signal);
    await this.inner.put(name, seal === undefined ? data : await seal.encrypter.encrypt(data), signal);
  }

  async get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    const seal = await this.open(signal);
    const data = await this.inner.get(name, signal);
    if (data === undefined) return data;
    if (seal === undefined) {
      if (isSealed(data)) throw this.refusal(KEYLESS);
      return data;
    }
    const decrypt = ({ decrypter }: Seal) => decrypter.decrypt(data, "uint8array").catch(() => undefined);
    // Data that cannot be decrypted is returned as an empty object, which the caller reports as damaged.
    return await decrypt(seal) ?? await this.withNewKeys(seal, signal, decrypt) ?? new Uint8Array();
  }

  /** Runs `action` with reloaded keys if the key list has changed. Another node may have added a key. */
  private async withNewKeys<T>(
    seal: Seal,
    signal: AbortSignal,
    action: (seal: Seal) => Promise<T>,
  ): Promise<T | undefined> {
    if ((await this.inner.list(KEYS, signal)).join() === seal.keys) return undefined;
    this.opened = undefined;
    const opened = await this.open(signal);
    return opened && await action(opened);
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

  private open(signal: AbortSignal): Promise<Seal | undefined> {
    const opening = this.opened ??= this.readKeys(signal);
    // Do not cache a failure: the store may be only temporarily unreachable.
    opening.catch(() => this.opened = undefined);
    return opening;
  }

  private async openToWrite(signal: AbortSignal): Promise<Seal | undefined> {
    const opening = this.open(signal);
    const seal = await opening;
    if (seal === undefined || await this.inner.has(`${KEYS}/${seal.own}`, signal)) return seal;
    if (this.opened === opening) this.opened = undefined;
    return await this.open(signal);
  }

  private async readKeys(signal: AbortSignal): Promise<Seal | undefined> {
    const { inner, passphrase } = this;
    let names = await inner.list(KEYS, signal);
    if (passphrase === undefined) {
      if (names.length === 0) return undefined;
      throw this.refusal("it is encrypted. Specify --store-passphrase-file");
    }
    if (names.length === 0) {
      await this.putKeys(passphrase, signal);
      names = await inner.list(KEYS, signal);
    }
    const [own] = names;
    // The store was just emptied again. Data written without a stored key could never be decrypted.
    if (own === undefined) throw this.refusal(KEYLESS);
    const age = await loadAge();
    const [encrypter, decrypter] = [new age.Encrypter(), new age.Decrypter()];
    for (const [place, name] of names.entries()) {
      const identity = await this.decryptKey(name, passphrase, signal);
      if (place === 0) encrypter.addRecipient(await age.identityToRecipient(identity));
      decrypter.addIdentity(identity);
    }
    return { keys: names.join(), own, encrypter, decrypter };
  }

  /** Writes the cached keys back to the store, or generates a key if none is cached. */
  private async putKeys(passphrase: string, signal: AbortSignal): Promise<void> {
    const { inner, known } = this;
    const content = await this.anyContent(signal);
    if (content !== undefined && !(isSealed(content) && known.size > 0)) {
      // Another node may have just created a key.
      if ((await inner.list(KEYS, signal)).length > 0) return;
      throw this.refusal(
        isSealed(content)
          ? KEYLESS
          : "it contains unencrypted snapshots. Use another store, or omit --store-passphrase-file",
      );
    }
    for (const [name, { stored }] of known) await inner.put(`${KEYS}/${name}`, stored, signal);
    if (known.size === 0) await this.makeKey(passphrase, signal);
  }

  /** Returns the contents of any manifest or archive segment, or undefined if the store has none. */
  private async anyContent(signal: AbortSignal): Promise<Uint8Array | undefined> {
    const { inner } = this;
    const clusters = (await inner.list(MESSAGES, signal)).map((cluster) => `${MESSAGES}/${cluster}`);
    for (const folder of [SNAPSHOTS, ...clusters]) {
      for (const name of await inner.list(folder, signal)) {
        const content = await inner.get(`${folder}/${name}`, signal);
        if (content !== undefined) return content;
      }
    }
    return undefined;
  }

  private async makeKey(passphrase: string, signal: AbortSignal): Promise<void> {
    const age = await loadAge();
    const locked = new age.Encrypter();
    locked.setPassphrase(passphrase);
    const identity = await age.generateIdentity();
    const stored = await locked.encrypt(identity);
    const name = `${createHash("sha256").update(stored).digest("hex").slice(0, 16)}.age`;
    await this.inner.put(`${KEYS}/${name}`, stored, signal);
    this.known.set(name, { stored, identity });
  }

  private async decryptKey(name: string, passphrase: string, signal: AbortSignal): Promise<string> {
    const known = this.known.get(name);
    if (known !== undefined) return known.identity;
    const stored = await this.inner.get(`${KEYS}/${name}`, signal) ?? new Uint8Array();
    const locked = new (await loadAge()).Decrypter();
    locked.addPassphrase(passphrase);
    try {
      const identity = await locked.decrypt(stored, "text");
      this.known.set(name, { stored, identity });
      return identity;
    } catch (cause) {
      throw this.refusal("the passphrase is incorrect, or the store's keys are damaged", { cause });
    }
  }

  private refusal(state: string, options?: ErrorOptions): MarmotError {
    return new MarmotError(`Cannot use the store ${this.description}: ${state}.`, EXIT.refused, options);
  }
}

function isSealed(data: Uint8Array): boolean {
  return SEALED.every((byte, place) => data[place] === byte);
}
