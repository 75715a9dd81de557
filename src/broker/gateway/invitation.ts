/**
 * Encodes and parses the line that `marmot invite` prints. It contains all that a node needs to join, including a
 * secret.
 */
import { Buffer } from "node:buffer";
import * as v from "valibot";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { decodePem, encodePem } from "./certificate_authority.ts";

const INVITATION_PREFIX = "marmot-invitation-";

const payloadSchema = v.object({
  /** The gateway's `host:port` addresses, in order of preference. */
  a: v.pipe(v.array(v.string()), v.minLength(1)),
  /** The CA certificate, in base64. */
  c: v.string(),
  /** The secret. */
  s: v.string(),
  /** The expiry time in milliseconds since 1970. */
  e: v.number(),
});

export interface Invitation {
  /** The gateway's `host:port` addresses, in order of preference. */
  readonly addresses: readonly string[];
  /** The gateway's CA certificate, in PEM format. */
  readonly authority: string;
  readonly secret: string;
  /** The expiry time in milliseconds since 1970. */
  readonly expires: number;
}

export function encodeInvitation({ addresses, authority, secret, expires }: Invitation): string {
  const payload = { a: addresses, c: Buffer.from(decodePem(authority)).toString("base64"), s: secret, e: expires };
  return INVITATION_PREFIX + Buffer.from(JSON.stringify(payload)).toString("base64url");
}

/** Parses an invitation. Throws MarmotError (usage) if it is invalid; the message omits the line, which is secret. */
export function parseInvitation(line: string): Invitation {
  const text = line.trim();
  try {
    if (!text.startsWith(INVITATION_PREFIX)) throw new Error("missing invitation prefix");
    const { a, c, s, e } = v.parse(
      payloadSchema,
      JSON.parse(Buffer.from(text.slice(INVITATION_PREFIX.length), "base64url").toString()),
    );
    return { addresses: a, authority: encodePem("CERTIFICATE", Buffer.from(c, "base64")), secret: s, expires: e };
  } catch (cause) {
    throw new MarmotError(
      "Cannot join: the invitation is invalid or incomplete. Pass the whole line that `marmot invite` printed, or " +
        "the path of an existing file that contains it.",
      EXIT.usage,
      { cause },
    );
  }
}
