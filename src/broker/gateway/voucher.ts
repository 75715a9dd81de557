/**
 * Lets a joining node trust a gateway whose certificate is not in its invitation. The gateway lists the cluster's
 * certificates, and signs the list with a key that is derived from the invitation's secret.
 */
import { Buffer } from "node:buffer";
import { createHmac, timingSafeEqual } from "node:crypto";
import * as v from "valibot";
import type { Invitation } from "./invitation.ts";

const voucherSchema = v.object({
  /** True if this gateway leads to a broker, and therefore admits nodes. */
  admits: v.boolean(),
  /** The CA certificates and the addresses of the brokers' gateways. */
  authorities: v.array(v.string()),
  addresses: v.array(v.string()),
});
const signedSchema = v.object({ text: v.string(), signature: v.pipe(v.string(), v.regex(/^[0-9a-f]{64}$/)) });

type Credentials = Pick<Invitation, "secret" | "authority">;
export type Voucher = v.InferOutput<typeof voucherSchema>;

/** The result does not reveal the secret, so it admits nobody. It is part of the join protocol. */
export function deriveVoucherKey({ secret, authority }: Credentials): string {
  return sign(`marmot voucher ${authority}`, secret);
}

export function signVoucher(voucher: Voucher, voucherKey: string): v.InferOutput<typeof signedSchema> {
  const text = JSON.stringify(voucher);
  return { text, signature: sign(text, voucherKey) };
}

/** Returns undefined unless the voucher comes from the cluster that issued the invitation. */
export function verifyVoucher(signed: unknown, invitation: Credentials): Voucher | undefined {
  if (!v.is(signedSchema, signed)) return undefined;
  const expected = sign(signed.text, deriveVoucherKey(invitation));
  const isAuthentic = timingSafeEqual(Buffer.from(expected), Buffer.from(signed.signature));
  return isAuthentic ? v.parse(voucherSchema, JSON.parse(signed.text)) : undefined;
}

function sign(text: string, key: string): string {
  return createHmac("sha256", key).update(text).digest("hex");
}
