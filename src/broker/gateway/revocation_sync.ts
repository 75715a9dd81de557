/** Keeps a gateway's stored revocations and invitations in step with the rest of the cluster. */
import { untilAborted } from "../../core/async.ts";
import { Notifier, runTask } from "../../core/task_runner.ts";
import { BrokerUnreachableError } from "../../core/errors.ts";
import { LogThrottle } from "../../core/log_throttle.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { type KeyValueRegistry } from "../../core/registry_client.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { type BrokerCandidate, type ClusterPlan, ClusterPlanStore } from "../server/cluster_topology.ts";
import { ACCESS_KEY, publishReport } from "./access_registry.ts";
import { fetchRevocations } from "./client.ts";
import { GatewayStore } from "./store.ts";
import { shareInvitations } from "./shared_invitations.ts";

/** How often the gateway's files are checked for records that commands such as `marmot invite` have written. */
const POLL_INTERVAL_MS = 2_000;
/** The registry is read again after this long, in case a notification was lost. `marmot forget` waits 15 seconds. */
const MAX_ROUND_AGE_MS = 8_000;
const PEER_TIMEOUT_MS = 2_000;
/** Shorter than the timeout of a join request. */
const SESSION_TIMEOUT_MS = 7_000;
const WARNING_INTERVAL_MS = 600_000;

/** A node's connection to the registry, and its identity there. */
export interface GatewaySession {
  readonly registry: KeyValueRegistry;
  /** The node's public nkey. */
  readonly key: string;
  readonly name: string;
  readonly isSeed: boolean;
  /** Present if the node has a secret for --peers. */
  readonly admitsPeers?: true | undefined;
}

export class RevocationSync {
  readonly #store: GatewayStore;
  readonly #plans: ClusterPlanStore;
  readonly #wake = new Notifier();
  readonly #warnings = new LogThrottle(WARNING_INTERVAL_MS);
  readonly #connected = Promise.withResolvers<void>();
  #session: GatewaySession | undefined;
  #unsubscribe: (() => void) | undefined;
  #hasSynced = false;
  /** The start time of the last round and the stored records at that time. Undefined if another round is due. */
  #lastRound: { readonly at: number; readonly records: string } | undefined;

  /** @param reloadBroker makes the broker enforce the stored revocations */
  constructor(
    nodeFolder: string,
    private readonly reloadBroker: () => Promise<void>,
    private readonly log: Log,
    private readonly signal: AbortSignal,
  ) {
    this.#store = new GatewayStore(nodeFolder);
    this.#plans = new ClusterPlanStore(nodeFolder);
  }

  /** True once this process has applied the registry's revocations. */
  get hasSynced(): boolean {
    return this.#hasSynced;
  }

  /** Syncs through this session until it is replaced or the signal is aborted. */
  follow(session: GatewaySession): void {
    const isFirst = this.#session === undefined;
    this.#session = session;
    this.#connected.resolve();
    this.#unsubscribe?.();
    this.#unsubscribe = ACCESS_KEY.watch(session.registry, () => this.#requestRound());
    if (isFirst) void this.#run();
    else this.#requestRound();
  }

  /** Runs `action` once the node has a connection. Rejects if that takes longer than a joining node waits. */
  withSession<T>(action: (session: GatewaySession) => Promise<T>): Promise<T> {
    const result = this.#connected.promise.then(() => action(this.#session!));
    return untilAborted(result, AbortSignal.timeout(SESSION_TIMEOUT_MS));
  }

  #requestRound(): void {
    this.#lastRound = undefined;
    this.#wake.notify();
  }

  async #run(): Promise<void> {
    await runTask({
      name: "sync revocations",
      wakeOn: [this.#wake.subscribe],
      intervalMs: POLL_INTERVAL_MS,
      problem: { fail: (error) => this.#fail(error), clear() {} },
      run: () => this.#sync(this.#session!),
    }, { runtime: systemRuntime(this.log), signal: this.signal });
    this.#unsubscribe?.();
  }

  async #sync({ registry, key, name, isSeed, admitsPeers }: GatewaySession): Promise<void> {
    const store = this.#store;
    const admitted = store.admittedKeys();
    // A gateway that has no broker and has invited nobody grants no access.
    const hasMembers = admitted.length > 0 || store.restrictedKeys().length > 0;
    if (this.#plans.read() === undefined && !hasMembers && store.invitations().length === 0) return;
    const records = JSON.stringify([admitted, store.revocations(), store.activeInvitations(Date.now())]);
    if (records === this.#lastRound?.records && performance.now() < this.#lastRound.at + MAX_ROUND_AGE_MS) return;
    this.#lastRound = { at: performance.now(), records };
    const access = await shareInvitations({ registry, store, name }, new Date());
    if (this.signal.aborted) return;
    store.revoke(access.revoked);
    store.removeMembers(access.left ?? []);
    const applied = store.revocations();
    await this.reloadBroker();
    this.#hasSynced = true;
    const invitations = store.activeInvitations(Date.now());
    await publishReport(registry, key, { name, isSeed, admitted, applied, invitations, admitsPeers }, access);
  }

  #fail(error: unknown): void {
    this.#lastRound = undefined;
    const reason = String(error);
    if (!this.#warnings.shouldLog(reason, performance.now())) return;
    // The node reports broker outages separately.
    const level = error instanceof BrokerUnreachableError ? "debug" : "warn";
    this.log[level]("cannot sync revocations with the cluster; retrying", { reason });
  }
}

/**
 * Copies the revocations of the other reachable gateways. This runs before a clustered broker starts, when the registry
 * is not yet readable, so that the broker does not accept a node that was forgotten while the broker was down.
 * @param locate returns the addresses at which to try a member's gateway
 */
export async function copyPeerRevocations(
  nodeFolder: string,
  { members }: ClusterPlan,
  key: string,
  locate: (member: BrokerCandidate) => readonly string[],
): Promise<void> {
  const signal = AbortSignal.timeout(PEER_TIMEOUT_MS);
  const responses = await Promise.allSettled(
    members.filter((member) => member.key !== key).map((member) =>
      Promise.any(locate(member).map((address) => fetchRevocations(address, member.authority, signal)))
    ),
  );
  new GatewayStore(nodeFolder).revoke(
    responses.flatMap((response) => response.status === "fulfilled" ? response.value : []),
  );
}
