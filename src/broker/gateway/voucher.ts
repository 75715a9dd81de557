/**
 * Lets a joining node trust a gateway whose certificate is not in its invitation. The gateway lists the cluster's
 * certificates, and signs the list with a key that is derived from the invitation's secret.
 */
import * as v from "valibot";
import type { Invitation } from "./invitation.ts";
import { isPeerInvitation } from "./peer_secret.ts";
import { computeHmac, type SignedMessage, signMessage, verifyMessage } from "./signed_message.ts";

const voucherSchema = v.object({
  /** True if this gateway leads to a broker, and therefore admits nodes. */
  admits: v.boolean(),
  /** The CA certificates and the addresses of the brokers' gateways. */
  authorities: v.array(v.string()),
  addresses: v.array(v.string()),
});

type Credentials = Pick<Invitation, "secret" | "authority">;
export type Voucher = v.InferOutput<typeof voucherSchema>;

/** The result does not reveal the secret, so it admits nobody. It is part of the join protocol. */
export function deriveVoucherKey({ secret, authority }: Credentials): string {
  // The invitation of --peers has no issuer.
  return computeHmac(`marmot voucher ${isPeerInvitation(secret) ? "" : authority}`, secret);
}

export function signVoucher(voucher: Voucher, voucherKey: string): SignedMessage {
  return signMessage(voucher, voucherKey);
}

/** Returns undefined unless the voucher comes from the cluster that issued the invitation. */
export function verifyVoucher(signed: unknown, invitation: Credentials): Voucher | undefined {
  return verifyMessage(voucherSchema, signed, deriveVoucherKey(invitation));
}
