/**
 * Encodes and parses the line that `marmot invite` prints. It contains all that a node needs to join, including a
 * secret.
 */
import { Buffer } from "node:buffer";
import * as v from "valibot";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { INVITATION_PREFIX } from "../../core/redaction.ts";
import { decodePem, encodePem } from "./certificate_authority.ts";

/** "eyJ" encodes the start of the JSON payload. A terminal or mail program may have wrapped the rest. */
const INVITATION_PATTERN = new RegExp(`${INVITATION_PREFIX}(eyJ[\\w\\s-]*)`);
/** Matches text that is probably a damaged invitation rather than a path. */
const FRAGMENT_PATTERN = /[\w-]{100}|^[\w-]{40,}$/;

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

/** Returns true if the text may contain all or part of an invitation, and therefore must not be printed. */
export function resemblesInvitation(text: string): boolean {
  return INVITATION_PATTERN.test(text) || FRAGMENT_PATTERN.test(text);
}

/**
 * Parses the first invitation in a text, ignoring comments and other output around it.
 * @throws MarmotError (usage) if it is invalid; the message omits the text, which is secret
 */
export function parseInvitation(text: string): Invitation {
  try {
    const [, encoded = ""] = INVITATION_PATTERN.exec(text) ?? [];
    const json = Buffer.from(encoded.replace(/\s/g, ""), "base64url").toString();
    // The payload has no nested objects, so anything after its first closing brace comes from later lines.
    const { a, c, s, e } = v.parse(payloadSchema, JSON.parse(json.slice(0, json.indexOf("}") + 1)));
    return { addresses: a, authority: encodePem("CERTIFICATE", Buffer.from(c, "base64")), secret: s, expires: e };
  } catch (cause) {
    throw new MarmotError(
      "Cannot join: the invitation is invalid or incomplete. Pass the whole line that `marmot invite DATABASE` " +
        "printed, or the path of a file that contains it.",
      EXIT.usage,
      { cause },
    );
  }
}
