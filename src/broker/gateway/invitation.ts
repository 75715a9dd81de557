/** The line that `marmot invite` prints: all that another machine needs to know. It is a secret. */
import { Buffer } from "node:buffer";
import * as v from "valibot";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { bytesOfPem, pemOf } from "./certificate_authority.ts";

const START = "marmot-invitation-";

const schema = v.object({
  /** `host:port`, the one to try first in front */
  a: v.pipe(v.array(v.string()), v.minLength(1)),
  /** the authority's certificate, base64 */
  c: v.string(),
  /** secret */
  s: v.string(),
  /** expires, ms since 1970 */
  e: v.number(),
});

export interface Invitation {
  /** `host:port` */
  readonly addresses: readonly string[];
  /** certificate of the door's authority, in PEM */
  readonly authority: string;
  readonly secret: string;
  /** ms since 1970 */
  readonly expires: number;
}

export function lineOf({ addresses, authority, secret, expires }: Invitation): string {
  const written = { a: addresses, c: Buffer.from(bytesOfPem(authority)).toString("base64"), s: secret, e: expires };
  return START + Buffer.from(JSON.stringify(written)).toString("base64url");
}

/** @throws MarmotError (usage), without the line */
export function parseInvitation(line: string): Invitation {
  const text = line.trim();
  try {
    if (!text.startsWith(START)) throw new Error("no invitation");
    const { a, c, s, e } = v.parse(schema, JSON.parse(Buffer.from(text.slice(START.length), "base64url").toString()));
    return { addresses: a, authority: pemOf("CERTIFICATE", Buffer.from(c, "base64")), secret: s, expires: e };
  } catch (cause) {
    throw new MarmotError(
      "Cannot join: that is no invitation, or only a part of one. Give the whole line that `marmot invite` printed, or " +
        "the name of a file that is there and holds it.",
      EXIT.usage,
      { cause },
    );
  }
}
