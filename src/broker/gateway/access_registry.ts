/** The registry entry that distributes revocations to the gateways and collects their acknowledgements. */
import * as v from "valibot";
import type { Registry } from "../../core/broker_interface.ts";

/** Separate from `brokers`, because older versions drop unknown fields when they rewrite that entry. */
export const ACCESS_KEY = "access";

/** Public nkeys and invitation IDs. Revocation is permanent, so copies of this list merge by union. */
export const revocationsSchema = v.array(v.pipe(v.string(), v.regex(/^(U[A-Z2-7]{55}|[0-9a-f]{64})$/)));

const invitationSchema = v.object({
  /** SHA-256 of the secret */
  id: v.string(),
  uses: v.number(),
  /** Milliseconds since 1970 */
  expires: v.number(),
  /** Public nkeys of the nodes that joined with this invitation */
  used: v.array(v.string()),
});

const reportSchema = v.looseObject({
  name: v.string(),
  /** True if the node started its own broker instead of joining by invitation. */
  isSeed: v.boolean(),
  /** Every key that this gateway has admitted, including revoked keys */
  admitted: v.array(v.string()),
  /** The revocations that this gateway has stored and passed to its broker */
  applied: v.array(v.string()),
  /** The invitations that can still be used */
  invitations: v.array(invitationSchema),
});

const accessSchema = v.looseObject({
  revoked: v.optional(revocationsSchema, []),
  /** By the public nkey of the gateway's node. Gateways of older versions have no report. */
  gateways: v.optional(v.record(v.string(), reportSchema), {}),
});

export type IssuedInvitation = v.InferOutput<typeof invitationSchema>;
export type GatewayReport = v.InferOutput<typeof reportSchema>;
export type Access = v.InferOutput<typeof accessSchema>;
export type AccessRegistry = Pick<Registry, "change" | "onChange">;

export function readAccess(registry: AccessRegistry): Promise<Access> {
  return updateAccess(registry, (access) => access);
}

export async function publishRevocation(registry: AccessRegistry, id: string): Promise<void> {
  await updateAccess(registry, (access) => ({ ...access, revoked: union(access.revoked, [id]) }));
}

/** Also publishes the gateway's revocations, which restores them if the registry was lost or rolled back. */
export async function publishReport(registry: AccessRegistry, key: string, report: GatewayReport): Promise<void> {
  await updateAccess(registry, (access) => {
    const revoked = union(access.revoked, report.applied);
    const admitted = union(access.gateways[key]?.admitted ?? [], report.admitted);
    const reports = Object.entries({ ...access.gateways, [key]: { ...report, admitted } });
    return { ...access, revoked, gateways: Object.fromEntries(reports.filter(([key]) => !revoked.includes(key))) };
  });
}

async function updateAccess(registry: AccessRegistry, update: (access: Access) => Access): Promise<Access> {
  const parse = (text = "{}") => v.parse(accessSchema, JSON.parse(text));
  return parse(
    await registry.change!(ACCESS_KEY, (text) => {
      const current = parse(text);
      const next = JSON.stringify(v.parse(accessSchema, update(current)));
      return next === JSON.stringify(current) ? undefined : next;
    }),
  );
}

function union(a: readonly string[], b: readonly string[]): string[] {
  return [...new Set([...a, ...b])].sort();
}
