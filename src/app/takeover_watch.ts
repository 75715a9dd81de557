/**
 * Stops a node with the only broker after one of its members has taken over. Nothing else would: the node needs no other
 * to confirm writes. It asks the members' gateways and the store, and continues if none of them responds.
 */
import { AddressBook } from "../broker/gateway/address_book.ts";
import { fetchClusterReport } from "../broker/gateway/client.ts";
import type { Invitation } from "../broker/gateway/invitation.ts";
import { GatewayStore, type Member } from "../broker/gateway/store.ts";
import { ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { untilAborted } from "../core/async.ts";
import { errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { Store } from "../core/store_interface.ts";
import { runTask } from "../core/task_runner.ts";
import { alignDelay } from "../core/ticks.ts";
import { formatCommandOn } from "../core/suggested_commands.ts";
import { raceStaggered } from "../runtime/staggered_connect.ts";
import type { Obstacle } from "../replication/lease/obstacle.ts";
import { lasting, temporary } from "../replication/lease/obstacles.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { readMemberFile } from "../state/membership_file.ts";
import { readFormerNode } from "../state/metadata_backup.ts";
import { computeBrokerId, readSuccessor, recordSuccessor } from "../state/takeover_files.ts";
import { loadBackup } from "./parts.ts";

/** For each member. A node that takes over needs longer than this before it can confirm a write. */
const CHECK_INTERVAL_MS = 3_000;
/** Without members, a check only looks for the first one. */
const IDLE_INTERVAL_MS = 15_000;
/** Startup waits for both queries. */
const GATEWAY_TIMEOUT_MS = 2_000;
const STORE_TIMEOUT_MS = 4_000;
/** A check that ends this much later than it was due shows that the machine was suspended. */
const OVERDUE_MS = GATEWAY_TIMEOUT_MS + STORE_TIMEOUT_MS + 1_500;
/** A machine that has just resumed may lack its network, so it repeats an unanswered check. */
const REPEATS_AFTER_RESUME = 2;
const CHECKING: Obstacle = {
  ...temporary("this node is checking whether another has taken over. Try again."),
  graceMs: OVERDUE_MS + CHECK_INTERVAL_MS,
};

/** @throws MarmotError (refused) if this node has learned of a takeover */
export function requireNoSuccessor(dbPath: string): void {
  const successor = readSuccessor(resolveDatabasePaths(dbPath).folder);
  if (successor !== undefined) throw takenOverError(successor);
}

function takenOverError(successor: string): MarmotError {
  return new MarmotError(
    `Cannot run this node: ${successor} took over the cluster. This node's files are unchanged, and may have writes ` +
      `that the cluster lacks. To rejoin, run \`${formatCommandOn("invite", successor)}\` there, and add --join with ` +
      "that invitation to this node's usual command. It then keeps a copy of its databases " +
      "(see docs/operate/two-machines.md).",
    EXIT.refused,
  );
}

/** Returns the ID of this node's broker if it is the only one, and the members that could replace it. */
function readOwnBroker(folder: string): { readonly id: string; readonly members: readonly Member[] } | undefined {
  if (readMemberFile(folder) !== undefined) return undefined;
  const [gateway, plans] = [new GatewayStore(folder), new ClusterPlanStore(folder)];
  const settings = gateway.settings();
  if (settings === undefined || (plans.read()?.ready === true && !plans.isSoleMember)) return undefined;
  return { id: computeBrokerId(settings.authority), members: gateway.members() };
}

/** Returns the IDs of the brokers that a gateway's node has replaced, or undefined if it does not respond. */
function listReplaced(addresses: readonly string[], authority: string): Promise<readonly string[] | undefined> {
  const signal = AbortSignal.timeout(GATEWAY_TIMEOUT_MS);
  const ask = async (address: string) => {
    signal.throwIfAborted();
    const { isReachable, takenOverClusterIds } = await fetchClusterReport(address, authority, { key: "" }, signal);
    if (!isReachable) throw new Error("the gateway does not respond");
    return takenOverClusterIds;
  };
  return raceStaggered(addresses, ask, () => {}).catch(() => undefined);
}

/** Returns true if this node's broker was replaced, which it may learn only from the gateway of its new invitation. */
export async function wasTakenOver(folder: string, { addresses, authority }: Invitation): Promise<boolean> {
  if (readSuccessor(folder) !== undefined) return true;
  const own = readOwnBroker(folder);
  if (own === undefined || !(await listReplaced(addresses, authority))?.includes(own.id)) return false;
  recordSuccessor(folder, `the node at ${addresses[0]}`);
  return true;
}

export class TakeoverWatch {
  private readonly failure = Promise.withResolvers<MarmotError>();
  readonly failed: Promise<MarmotError> = this.failure.promise;
  private readonly shutdown = new AbortController();
  private readonly folder: string;
  private readonly addressBook: AddressBook;
  private store: Store | undefined;
  private successor: string | undefined;
  private cluster: string | undefined;
  /** On the wall clock, because the monotonic one stops while the machine is suspended. */
  private overdueAt = Infinity;
  private repeats = 0;

  constructor(private readonly dbPath: string, private readonly runtime: Runtime) {
    this.folder = resolveDatabasePaths(dbPath).folder;
    this.addressBook = new AddressBook(this.folder, runtime.log);
  }

  /** Checks now, and then until it is closed. @throws MarmotError (refused) if another node has taken over */
  async start(store: Store | undefined): Promise<void> {
    this.store = store;
    const checked = Promise.withResolvers<void>();
    const fail = (error: unknown) =>
      this.runtime.log.warn("cannot check for a takeover; will retry", { reason: errorMessage(error) });
    const run = () => this.check().finally(checked.resolve);
    const task = { name: "check for a takeover", problem: { fail, clear() {} }, run };
    void runTask(task, { runtime: this.runtime, signal: this.shutdown.signal });
    await checked.promise;
    if (this.successor !== undefined) throw takenOverError(this.successor);
  }

  close(): void {
    this.shutdown.abort();
  }

  /** Returns the reason why this node must not begin a write. */
  findObstacle(): Obstacle | undefined {
    if (this.successor !== undefined) return lasting("not ready", `${this.successor} took over the cluster.`);
    return Date.now() > this.overdueAt ? CHECKING : undefined;
  }

  /** Returns the time until the next check. */
  private async check(): Promise<number> {
    const startedAt = Date.now();
    const { id = "", members = [] } = readOwnBroker(this.folder) ?? {};
    const reports = members.length === 0 ? [] : await this.askMembers(members);
    const isUnanswered = reports.includes(undefined);
    const member = members.find((_, index) => reports[index]?.includes(id));
    const successor = this.successor = member?.name ?? (isUnanswered ? await this.askStore(id) : undefined);
    if (successor !== undefined) {
      this.close();
      this.failure.resolve(takenOverError(successor));
      recordSuccessor(this.folder, successor);
    }
    // The silence of the others proves nothing if this machine was suspended during the check.
    if (Date.now() - startedAt > OVERDUE_MS) return 0;
    if (isUnanswered && Date.now() > this.overdueAt && this.repeats++ < REPEATS_AFTER_RESUME) return CHECK_INTERVAL_MS;
    this.repeats = 0;
    const delayMs = members.length === 0 ? IDLE_INTERVAL_MS : CHECK_INTERVAL_MS * members.length;
    this.overdueAt = members.length === 0 ? Infinity : Date.now() + delayMs + OVERDUE_MS;
    return alignDelay(this.runtime.clock.now(), delayMs);
  }

  private askMembers(members: readonly Member[]): Promise<(readonly string[] | undefined)[]> {
    const gateways = [...this.addressBook.read(), ...new ClusterPlanStore(this.folder).candidates];
    return Promise.all(members.map(({ key }) => {
      const gateway = gateways.find((known) => known.key === key);
      return gateway && listReplaced(gateway.addresses, gateway.authority);
    }));
  }

  private async askStore(id: string): Promise<string | undefined> {
    const { store, dbPath, runtime: { log } } = this;
    if (store === undefined) return undefined;
    const signal = AbortSignal.any([AbortSignal.timeout(STORE_TIMEOUT_MS), this.shutdown.signal]);
    try {
      const { readWriter } = await loadBackup();
      const cluster = this.cluster ??= readFormerNode({ ...resolveDatabasePaths(dbPath), created: false })?.cluster;
      const record = cluster === undefined ? undefined : await untilAborted(readWriter(store, cluster, signal), signal);
      return record?.replacedBrokers?.includes(id) ? record.location : undefined;
    } catch (error) {
      // The backup reports a failing store.
      log.debug("cannot ask the store about a takeover", { reason: errorMessage(error) });
    }
  }
}
