/**
 * Encrypts all that a store holds, names apart, with age. A key is made for the store when it is first used, and lies there itself,
 * encrypted with the passphrase: so only one slow step per process is needed to try a passphrase. Nodes that use a new store at the
 * same time make one each: all of them stay, and any of them may have been used. Before anything is written it is looked whether the
 * key is still there: a store that was emptied, or the folder of a disk that is not mounted, gets it again.
 */
import { createHash } from "node:crypto";
import type { Decrypter, Encrypter } from "age-encryption";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";

const KEYS = "keys";
const SNAPSHOTS = "snapshots";
const MESSAGES = "messages";

/** Begins all that age has encrypted. */
const SEALED = new TextEncoder().encode("age-encryption.org/");
const KEYLESS = `it is encrypted, and its key is gone. Put the folder "${KEYS}" back, or give another store`;

/** Loaded by the first store that is encrypted: most starts of the program never need it. */
const loadAge = () => import("age-encryption");

interface Seal {
  /** names of the keys that it knows */
  readonly keys: string;
  /** name of the one that encrypts */
  readonly own: string;
  readonly encrypter: Encrypter;
  readonly decrypter: Decrypter;
}

export class SealedStore implements Store {
  readonly description: string;
  private opened: Promise<Seal | undefined> | undefined;
  /** by name: as they are stored, and what is in them */
  private readonly known = new Map<string, { readonly stored: Uint8Array; readonly identity: string }>();

  /** @param passphrase undefined for a store that is not to be encrypted, which is checked, too */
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
    // what can't be decrypted is as good as damaged, which whoever reads it says
    return await decrypt(seal) ?? await this.withNewKeys(seal, signal, decrypt) ?? new Uint8Array();
  }

  /** Another node may have made a key since this store was opened. */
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
    // the store may be away: the next one tries again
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
      throw this.refusal("it is encrypted. Give --store-passphrase-file");
    }
    if (names.length === 0) {
      await this.putKeys(passphrase, signal);
      names = await inner.list(KEYS, signal);
    }
    const [own] = names;
    // emptied again right now; without a key nobody could read what is encrypted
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

  /** Those that this process knows, or else a new one. */
  private async putKeys(passphrase: string, signal: AbortSignal): Promise<void> {
    const { inner, known } = this;
    const content = await this.anyContent(signal);
    if (content !== undefined && !(isSealed(content) && known.size > 0)) {
      // another node may have made one right now
      if ((await inner.list(KEYS, signal)).length > 0) return;
      throw this.refusal(
        isSealed(content)
          ? KEYLESS
          : "it has snapshots that are not encrypted. Give another store, or no --store-passphrase-file",
      );
    }
    for (const [name, { stored }] of known) await inner.put(`${KEYS}/${name}`, stored, signal);
    if (known.size === 0) await this.makeKey(passphrase, signal);
  }

  /** @returns a file with rows in it, or with what is said of them; undefined when there is none */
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
      throw this.refusal("the passphrase is not that of this store, or its keys are damaged", { cause });
    }
  }

  private refusal(state: string, options?: ErrorOptions): MarmotError {
    return new MarmotError(`Cannot use the store ${this.description}: ${state}.`, EXIT.refused, options);
  }
}

function isSealed(data: Uint8Array): boolean {
  return SEALED.every((byte, place) => data[place] === byte);
}
