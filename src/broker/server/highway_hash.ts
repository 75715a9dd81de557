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
  const state = new HashState(toWords(key, 0));
  const alignedLength = data.length - data.length % PACKET_BYTES;
  const packet = new Int32Array(PACKET_WORDS);
  for (let offset = 0; offset < alignedLength; offset += PACKET_BYTES) {
    readWords(packet, data, offset);
    state.update(packet);
  }
  if (alignedLength < data.length) state.updateRemainder(data.subarray(alignedLength));
  return state.digest();
}

class HashState {
  readonly #mul0 = Int32Array.from(MUL_0);
  readonly #mul1 = Int32Array.from(MUL_1);
  readonly #v0: Int32Array;
  readonly #v1: Int32Array;

  constructor(key: Int32Array) {
    this.#v0 = this.#mul0.map((word, index) => word ^ key[index]!);
    this.#v1 = this.#mul1.map((word, index) => word ^ key[index ^ 1]!);
  }

  update(packet: Int32Array): void {
    const v0 = this.#v0;
    const v1 = this.#v1;
    const mul0 = this.#mul0;
    const mul1 = this.#mul1;
    for (let low = 0; low < PACKET_WORDS; low += 2) {
      add64(v1, low, packet[low]!, packet[low + 1]!);
      add64(v1, low, mul0[low]!, mul0[low + 1]!);
      xorProduct(mul0, low, v1[low]!, v0[low + 1]!);
      add64(v0, low, mul1[low]!, mul1[low + 1]!);
      xorProduct(mul1, low, v0[low]!, v1[low + 1]!);
    }
    zipperMergeAndAdd(v0, v1, 0);
    zipperMergeAndAdd(v0, v1, 4);
    zipperMergeAndAdd(v1, v0, 0);
    zipperMergeAndAdd(v1, v0, 4);
  }

  /** Hashes the final bytes, which are shorter than a packet. */
  updateRemainder(remainder: Uint8Array): void {
    const size = remainder.length;
    for (let low = 0; low < PACKET_WORDS; low += 2) {
      add64(this.#v0, low, size, size);
      for (const index of [low, low + 1]) {
        this.#v1[index] = (this.#v1[index]! << size) | (this.#v1[index]! >>> (32 - size));
      }
    }
    const packet = new Uint8Array(PACKET_BYTES);
    const [extraBytes, alignedLength] = [size % 4, size - size % 4];
    packet.set(remainder.subarray(0, alignedLength));
    if (size >= 16) packet.set(remainder.subarray(size - 4), 28);
    else if (extraBytes > 0) {
      packet.set([
        remainder[alignedLength]!,
        remainder[alignedLength + (extraBytes >> 1)]!,
        remainder[alignedLength + extraBytes - 1]!,
      ], 16);
    }
    this.update(toWords(packet, 0));
  }

  digest(): Uint8Array {
    // The algorithm's permutation: 64-bit values 2, 3, 0 and 1, each with its halves swapped.
    const order = [5, 4, 7, 6, 1, 0, 3, 2];
    for (let round = 0; round < FINAL_ROUNDS; round++) this.update(Int32Array.from(order, (index) => this.#v0[index]!));
    const sum = this.#v0.slice(0, 2);
    for (const { 0: low, 1: high } of [this.#v1, this.#mul0, this.#mul1]) add64(sum, 0, low!, high!);
    const digest = new Uint8Array(8);
    sum.forEach((word, index) => new DataView(digest.buffer).setInt32(4 * index, word, true));
    return digest;
  }
}

function toWords(bytes: Uint8Array, from: number): Int32Array {
  const words = new Int32Array(PACKET_WORDS);
  readWords(words, bytes, from);
  return words;
}

function readWords(words: Int32Array, bytes: Uint8Array, from: number): void {
  for (let index = 0, offset = from; index < PACKET_WORDS; index++, offset += 4) {
    words[index] = bytes[offset]! | (bytes[offset + 1]! << 8) | (bytes[offset + 2]! << 16) | (bytes[offset + 3]! << 24);
  }
}

function add64(sums: Int32Array, index: number, low: number, high: number): void {
  const sum = (sums[index]! >>> 0) + (low >>> 0);
  sums[index] = sum;
  sums[index + 1]! += high + (sum > 0xffff_ffff ? 1 : 0);
}

/** XORs the 64-bit product of two 32-bit numbers into the value at `index`. */
function xorProduct(words: Int32Array, index: number, a: number, b: number): void {
  const lowA = a & 0xffff;
  const highA = a >>> 16;
  const lowB = b & 0xffff;
  const highB = b >>> 16;
  const lowHigh = lowA * highB;
  const highLow = highA * lowB;
  const carry = ((lowA * lowB) >>> 16) + (lowHigh & 0xffff) + (highLow & 0xffff);
  words[index]! ^= Math.imul(a, b);
  words[index + 1]! ^= highA * highB + (lowHigh >>> 16) + (highLow >>> 16) + (carry >>> 16);
}

/** Adds the algorithm's "zipper merge" byte shuffle of two adjacent 64-bit values to `sums`. */
function zipperMergeAndAdd(sums: Int32Array, values: Int32Array, from: number): void {
  const a = values[from]!;
  const b = values[from + 1]!;
  const c = values[from + 2]!;
  const d = values[from + 3]!;
  const low = (a >>> 24) | ((d & 0xff) << 8) | (a & 0xff0000) | ((b & 0xff00) << 16);
  const high = ((d >>> 16) & 0xff) | (a & 0xff00) | ((d >>> 24) << 16) | (a << 24);
  add64(sums, from, low, high);
  const nextLow = (c >>> 24) | ((b & 0xff) << 8) | (c & 0xff0000) | ((d & 0xff00) << 16);
  const nextHigh = ((c >>> 8) & 0xff) | ((b >>> 8) & 0xff00) | ((c & 0xff) << 16) | (b & 0xff000000);
  add64(sums, from + 2, nextLow, nextHigh);
}
