/**
 * Keeps invitations in the registry, where every gateway counts their uses by compare-and-set. An invitation of version
 * 0.8 or older has no voucher key, and stays with its issuer.
 */
import type { KeyValueRegistry } from "../../core/registry_client.ts";
import { type Access, type SharedInvitation, updateAccess } from "./access_registry.ts";
import { findRejection, type GatewayStore, type Rejection, REVOKED_KEY } from "./store.ts";

/** An expired invitation is kept this long, so that every gateway can say why it is refused. */
const EXPIRED_RETENTION_MS = 7 * 24 * 3_600_000;

export interface InvitationContext {
  readonly registry: KeyValueRegistry;
  readonly store: GatewayStore;
  /** The name of this node. */
  readonly name: string;
}

/** Publishes this gateway's invitations. Its files follow the registry, so that they can restore a lost one. */
export async function shareInvitations({ registry, store, name }: InvitationContext, now: Date): Promise<Access> {
  const own = store.invitations().flatMap(({ voucherKey, ...invitation }): SharedInvitation[] =>
    voucherKey === undefined ? [] : [{ ...invitation, voucherKey, issuer: name, spent: 0 }]
  );
  const access = await updateAccess(registry, (access) => {
    const { invitations: known = [] } = access;
    const all = [...known, ...own.filter(({ id }) => !known.some((other) => other.id === id))];
    if (all.length === 0) return access;
    return { ...access, invitations: all.filter(({ expires }) => now.getTime() < expires + EXPIRED_RETENTION_MS) };
  });
  for (const { id, uses, spent, used } of access.invitations ?? []) store.recordUses(id, uses - spent, used);
  return access;
}

/** Admits a node, or returns the reason for rejecting it. The node may repeat its request at any gateway. */
export async function redeemInvitation(
  { registry, store }: InvitationContext,
  id: string,
  node: { readonly key: string; readonly name: string },
  now: Date,
): Promise<Rejection | undefined> {
  const { key } = node;
  let rejection: Rejection | undefined;
  await updateAccess(registry, (access) => {
    const { invitations = [], left = [] } = access;
    const found = invitations.find((invitation) => invitation.id === id);
    const revoked = [...access.revoked, ...store.revocations()];
    rejection = findRejection(found && { ...found, uses: found.uses - found.spent }, key, revoked, now) ??
      (left.includes(key) ? REVOKED_KEY : undefined);
    if (rejection !== undefined || found!.used.includes(key)) return access;
    const counted = { ...found!, used: [...found!.used, key] };
    return { ...access, invitations: invitations.map((other) => other === found ? counted : other) };
  });
  if (rejection === undefined) store.importMembers([[key, node.name]], now);
  return rejection;
}
