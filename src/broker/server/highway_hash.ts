/**
 * Implements 64-bit HighwayHash, which nats-server uses as the checksum of its files. Each 64-bit value is stored as
 * two 32-bit words, low word first, because BigInt is many times slower.
 */

const PACKET_BYTES = 32;
const PACKET_WORDS = 8;
const FINAL_ROUNDS = 4;
const MUL_0 = [0xfe4cce2f, 0xdbe6d5d5, 0x299f31d0, 0xa4093822, 0x03707344, 0x13198a2e, 0x85a308d3, 0x243f6a88];
const MUL_1 = [0xcb0ef593, 0x3bd39e10, 0xb5f18a8c, 0xc0acf169, 0x34e90c6c, 0xbe5466cf, 0x38d01377, 0x452821e6];

/** Returns the 8-byte hash of `data` under a 32-byte key. */
export function highwayHash(data: Uint8Array, key: Uint8Array): Uint8Array {
  const state = new State(wordsOf(key, 0));
  const whole = data.length - data.length % PACKET_BYTES;
  const packet = new Int32Array(PACKET_WORDS);
  for (let at = 0; at < whole; at += PACKET_BYTES) {
    readWords(packet, data, at);
    state.update(packet);
  }
  if (whole < data.length) state.updateRest(data.subarray(whole));
  return state.digest();
}

class State {
  readonly #mul0 = Int32Array.from(MUL_0);
  readonly #mul1 = Int32Array.from(MUL_1);
  readonly #v0: Int32Array;
  readonly #v1: Int32Array;

  constructor(key: Int32Array) {
    this.#v0 = this.#mul0.map((word, place) => word ^ key[place]!);
    this.#v1 = this.#mul1.map((word, place) => word ^ key[place ^ 1]!);
  }

  update(packet: Int32Array): void {
    const v0 = this.#v0;
    const v1 = this.#v1;
    const mul0 = this.#mul0;
    const mul1 = this.#mul1;
    for (let low = 0; low < PACKET_WORDS; low += 2) {
      add(v1, low, packet[low]!, packet[low + 1]!);
      add(v1, low, mul0[low]!, mul0[low + 1]!);
      mixIn(mul0, low, v1[low]!, v0[low + 1]!);
      add(v0, low, mul1[low]!, mul1[low + 1]!);
      mixIn(mul1, low, v0[low]!, v1[low + 1]!);
    }
    mergeInto(v0, v1, 0);
    mergeInto(v0, v1, 4);
    mergeInto(v1, v0, 0);
    mergeInto(v1, v0, 4);
  }

  /** Hashes the final bytes, which are shorter than a packet. */
  updateRest(rest: Uint8Array): void {
    const size = rest.length;
    for (let low = 0; low < PACKET_WORDS; low += 2) {
      add(this.#v0, low, size, size);
      for (const place of [low, low + 1]) {
        this.#v1[place] = (this.#v1[place]! << size) | (this.#v1[place]! >>> (32 - size));
      }
    }
    const packet = new Uint8Array(PACKET_BYTES);
    const [odd, whole] = [size % 4, size - size % 4];
    packet.set(rest.subarray(0, whole));
    if (size >= 16) packet.set(rest.subarray(size - 4), 28);
    else if (odd > 0) packet.set([rest[whole]!, rest[whole + (odd >> 1)]!, rest[whole + odd - 1]!], 16);
    this.update(wordsOf(packet, 0));
  }

  digest(): Uint8Array {
    // The algorithm's permutation: 64-bit values 2, 3, 0 and 1, each with its halves swapped.
    const order = [5, 4, 7, 6, 1, 0, 3, 2];
    for (let round = 0; round < FINAL_ROUNDS; round++) this.update(Int32Array.from(order, (place) => this.#v0[place]!));
    const sum = this.#v0.slice(0, 2);
    for (const { 0: low, 1: high } of [this.#v1, this.#mul0, this.#mul1]) add(sum, 0, low!, high!);
    const digest = new Uint8Array(8);
    sum.forEach((word, place) => new DataView(digest.buffer).setInt32(4 * place, word, true));
    return digest;
  }
}

function wordsOf(bytes: Uint8Array, from: number): Int32Array {
  const words = new Int32Array(PACKET_WORDS);
  readWords(words, bytes, from);
  return words;
}

function readWords(words: Int32Array, bytes: Uint8Array, from: number): void {
  for (let place = 0, at = from; place < PACKET_WORDS; place++, at += 4) {
    words[place] = bytes[at]! | (bytes[at + 1]! << 8) | (bytes[at + 2]! << 16) | (bytes[at + 3]! << 24);
  }
}

function add(sums: Int32Array, place: number, low: number, high: number): void {
  const sum = (sums[place]! >>> 0) + (low >>> 0);
  sums[place] = sum;
  sums[place + 1]! += high + (sum > 0xffff_ffff ? 1 : 0);
}

/** XORs the 64-bit product of two 32-bit numbers into the value at `index`. */
function mixIn(words: Int32Array, place: number, a: number, b: number): void {
  const lowA = a & 0xffff;
  const highA = a >>> 16;
  const lowB = b & 0xffff;
  const highB = b >>> 16;
  const one = lowA * highB;
  const other = highA * lowB;
  const carry = ((lowA * lowB) >>> 16) + (one & 0xffff) + (other & 0xffff);
  words[place]! ^= Math.imul(a, b);
  words[place + 1]! ^= highA * highB + (one >>> 16) + (other >>> 16) + (carry >>> 16);
}

/** Adds the algorithm's "zipper merge" byte shuffle of two adjacent 64-bit values to `sums`. */
function mergeInto(sums: Int32Array, values: Int32Array, from: number): void {
  const a = values[from]!;
  const b = values[from + 1]!;
  const c = values[from + 2]!;
  const d = values[from + 3]!;
  const low = (a >>> 24) | ((d & 0xff) << 8) | (a & 0xff0000) | ((b & 0xff00) << 16);
  const high = ((d >>> 16) & 0xff) | (a & 0xff00) | ((d >>> 24) << 16) | (a << 24);
  add(sums, from, low, high);
  const nextLow = (c >>> 24) | ((b & 0xff) << 8) | (c & 0xff0000) | ((d & 0xff00) << 16);
  const nextHigh = ((c >>> 8) & 0xff) | ((b >>> 8) & 0xff00) | ((c & 0xff) << 16) | (b & 0xff000000);
  add(sums, from + 2, nextLow, nextHigh);
}
