/** Authenticates a message of the join protocol with a shared key, so that it can cross an unverified connection. */
import { Buffer } from "node:buffer";
import { createHmac, timingSafeEqual } from "node:crypto";
import * as v from "valibot";

const signedSchema = v.object({ text: v.string(), signature: v.pipe(v.string(), v.regex(/^[0-9a-f]{64}$/)) });

export type SignedMessage = v.InferOutput<typeof signedSchema>;

export function signMessage(message: unknown, key: string): SignedMessage {
  const text = JSON.stringify(message);
  return { text, signature: computeHmac(text, key) };
}

/** Returns undefined unless the message was signed with this key. */
export function verifyMessage<S extends v.GenericSchema>(
  schema: S,
  signed: unknown,
  key: string,
): v.InferOutput<S> | undefined {
  if (!v.is(signedSchema, signed)) return undefined;
  const isAuthentic = timingSafeEqual(Buffer.from(computeHmac(signed.text, key)), Buffer.from(signed.signature));
  return isAuthentic ? v.parse(schema, JSON.parse(signed.text)) : undefined;
}

export function computeHmac(text: string, key: string): string {
  return createHmac("sha256", key).update(text).digest("hex");
}
