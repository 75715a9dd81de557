/** `marmot invite --list` and `--revoke`: manages the invitations of all gateways. */
import { alignColumns, formatCommand, SHORT_ID_LENGTH } from "../../core/format.ts";
import {
  type Access,
  type IssuedInvitation,
  listOpenInvitations,
  publishRevocation,
  readAccess,
} from "../../broker/gateway/access_registry.ts";
import { GatewayStore } from "../../broker/gateway/store.ts";
import { ClusterPlanStore, readTopology } from "../../broker/server/cluster_topology.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../../core/errors.ts";
import { retryBroker } from "../../core/retry.ts";
import { findDatabase, formatNodeName } from "../../state/data_directory.ts";
import { readMemberFile } from "../../state/membership_file.ts";
import { withBroker } from "./connect.ts";
import type { CommandContext } from "./context.ts";
import type { Report } from "./output.ts";

const CONFIRMATION_TIMEOUT_MS = 15_000;
const POLL_INTERVAL_MS = 100;
const ID_PREFIX = new RegExp(`^[0-9a-f]{${SHORT_ID_LENGTH},64}$`);

/** Lists the invitations that can still be used. */
export async function listInvitations(context: CommandContext): Promise<Report> {
  const { folder, dbPath } = findDatabase(context.dbPath, false);
  const [access, { cluster }] = await withBroker(
    context,
    ({ registry }) => Promise.all([readAccess(registry), readTopology(registry)]),
  );
  const store = new GatewayStore(folder);
  const now = Date.now();
  // The local files are more recent than this gateway's report, but the registry counts a shared invitation.
  const localIds = new Set(store.invitations().map(({ id }) => id).filter((id) => !isShared(access, id)));
  const invitations = [
    ...store.activeInvitations(now).filter(({ id }) => localIds.has(id))
      .map((invitation) => ({ ...invitation, spent: 0, issuer: formatNodeName(dbPath) })),
    ...listOpenInvitations(access).filter(({ id, expires }) => !localIds.has(id) && expires >= now),
  ].filter(({ id, used }) => ![id, ...used].some((entry) => access.revoked.includes(entry)))
    .sort((a, b) => a.expires - b.expires)
    .map(({ id, issuer, used, spent, uses, expires, role }) => ({
      id: id.slice(0, SHORT_ID_LENGTH),
      issuer,
      ...role && { role },
      used: used.length + spent,
      uses,
      expires: new Date(expires).toISOString(),
    }));
  const hasRoles = invitations.some(({ role }) => role !== undefined);
  const rows = invitations.map((
    { id, issuer, used, uses, expires, role = "full" },
  ) => [id, issuer, `${used} of ${uses}`, expires, ...hasRoles ? [role] : []]);
  const isSeedListed = readMemberFile(folder) === undefined ||
    Object.values(access.gateways).some(({ isSeed }) => isSeed);
  const unlisted = cluster?.ready
    ? cluster.members.filter(({ key }) => !(key in access.gateways)).map(({ name }) => name)
    : isSeedListed
    ? []
    : ["the first node"];
  const text = [
    ...rows.length === 0
      ? ["No active invitations found."]
      : alignColumns([["invitation", "issued by", "used", "expires", ...hasRoles ? ["role"] : []], ...rows]),
    ...unlisted.map((name) => `Invitations issued by ${name} may be missing. Upgrade Marmot there.`),
  ].join("\n");
  return { text, json: { invitations, unlisted } };
}

/** @throws MarmotError (usage) unless the prefix identifies exactly one invitation */
export async function revokeInvitation(context: CommandContext, prefix: string): Promise<Report> {
  // The argument is not echoed, because it may be the secret invitation itself.
  if (!ID_PREFIX.test(prefix)) throw revokeError(`--revoke takes an ID of ${SHORT_ID_LENGTH} hexadecimal digits`);
  const text = `Revoked invitation ${prefix}. Nodes that already joined with it remain members; ` +
    `\`${formatCommand("forget", context.dbPath)} NODE\` removes one.`;
  const done = { text, json: { revoked: prefix, confirmed: true } };
  const delayed = (note: string) => ({ text: `${text}\n${note}`, json: { ...done.json, confirmed: false } });
  const { folder } = findDatabase(context.dbPath, false);
  const store = new GatewayStore(folder);
  const local = findByPrefix(store.invitations(), prefix);
  if (local !== undefined) {
    store.revoke([local.id]);
    if (local.voucherKey === undefined) return done;
    return await withBroker(context, ({ registry }) => publishRevocation(registry, local.id)).then(
      () => done,
      (error) => {
        if (!(error instanceof BrokerUnreachableError)) throw error;
        if (new ClusterPlanStore(folder).read()?.ready !== true) return done;
        return delayed("The other nodes accept it until this one reaches them. Also run this command on one of them.");
      },
    );
  }
  return await withBroker(context, async ({ registry }) => {
    const access = await readAccess(registry);
    const invitation = findByPrefix(listOpenInvitations(access), prefix);
    if (invitation === undefined) {
      if (access.revoked.some((id) => id.startsWith(prefix))) return done;
      throw revokeError(`no active invitation has the ID ${prefix}`);
    }
    await publishRevocation(registry, invitation.id);
    if (isShared(access, invitation.id)) return done;
    const isApplied = (access: Access) => !listOpenInvitations(access).some(({ id }) => id === invitation.id);
    if (isApplied(await awaitConfirmation(context, () => readAccess(registry), isApplied))) return done;
    const delay = `${invitation.issuer} did not respond, and will apply the revocation before it admits another node.`;
    return delayed(delay);
  });
}

/** Polls until the state is confirmed or the timeout expires, and returns the last state. */
export async function awaitConfirmation<T>(
  { runtime: { clock }, signal }: CommandContext,
  read: () => Promise<T>,
  isConfirmed: (state: T) => boolean,
): Promise<T> {
  for (const deadline = clock.now() + CONFIRMATION_TIMEOUT_MS;; await clock.sleep(POLL_INTERVAL_MS, signal)) {
    const state = await retryBroker(read, clock, signal, deadline - clock.now());
    if (isConfirmed(state) || clock.now() >= deadline) return state;
  }
}

function isShared({ invitations = [] }: Access, id: string): boolean {
  return invitations.some((invitation) => invitation.id === id);
}

function findByPrefix<T extends IssuedInvitation>(invitations: readonly T[], prefix: string): T | undefined {
  const matches = invitations.filter(({ id }) => id.startsWith(prefix));
  if (matches.length > 1) throw revokeError(`${prefix} matches ${matches.map(({ id }) => id).join(" and ")}`);
  return matches[0];
}

function revokeError(reason: string): MarmotError {
  return new MarmotError(
    `Cannot revoke the invitation: ${reason}. \`marmot invite --list\` shows the IDs.`,
    EXIT.usage,
  );
}
