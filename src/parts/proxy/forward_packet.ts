/** Encodes the messages between proxies: one line of JSON, followed by a piece of a request or response. */
import { Buffer } from "node:buffer";
import { isAddress } from "../../core/forwarding_interface.ts";

/** With its header, a piece of this size fits the smallest message limit that Marmot accepts of a broker. */
export const SMALL_PIECE_BYTES = 15 * 1024;

/** What the holder needs to treat a forwarded request like one of its own clients'. */
export interface Visitor {
  readonly ticket: number;
  readonly address: string;
  readonly isTrusted: boolean;
}

/**
 * "data" and "end" carry a piece, which may be empty. "reset" breaks a tunnel, and "refuse" also promises that the request
 * never reaches the application. "resend" asks for lost pieces. "ping" and "pong" belong to no tunnel.
 * Neither do "check", which asks every proxy to request its front page, and the answer "works".
 */
const KINDS = ["data", "end", "reset", "refuse", "resend", "ping", "pong", "check", "works"] as const;

export interface Header {
  readonly kind: typeof KINDS[number];
  /** The tunnel. It is positive in the packets of the side that has opened it, and negated in the other side's. */
  readonly id: number;
  /** The bytes sent before this packet, which reveals a lost one. */
  readonly offset?: number;
  /** How many of the other side's bytes have arrived, and how many have been read. */
  readonly received?: number;
  readonly consumed?: number;
  /** Opens the tunnel. */
  readonly visitor?: Visitor | undefined;
}

export interface Packet extends Header {
  /** The sender's mailbox. */
  readonly from: string;
  readonly piece: Buffer;
}

export function encodePacket(from: string, header: Header, piece?: Buffer): Buffer {
  const line = Buffer.from(`${JSON.stringify({ from, ...header })}\n`);
  return piece === undefined ? line : Buffer.concat([line, piece]);
}

/** Returns undefined for a malformed packet. */
export function decodePacket(data: Buffer): Packet | undefined {
  const end = data.indexOf(0x0a);
  try {
    const { from, kind, id, offset = 0, received = 0, consumed = 0, visitor } = JSON.parse(
      data.toString("utf8", 0, end),
    );
    const isValid = end > 0 && isAddress(from) && KINDS.includes(kind) &&
      [id, offset, received, consumed].every(Number.isSafeInteger) && (visitor === undefined || isVisitor(visitor));
    return isValid ? { from, kind, id, offset, received, consumed, visitor, piece: data.subarray(end + 1) } : undefined;
  } catch {
    return undefined;
  }
}

/** The address becomes part of a header. */
function isVisitor({ ticket, address, isTrusted }: Record<string, unknown>): boolean {
  return Number.isSafeInteger(ticket) && typeof isTrusted === "boolean" && typeof address === "string" &&
    /^[!-~]{1,100}$/.test(address);
}
