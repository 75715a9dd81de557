/** Runs the gateway, which admits invited nodes and forwards the connections of existing members to the broker. */
import { setTimeout as sleep } from "node:timers/promises";
import { errorMessage } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { PlanFolder } from "../server/cluster_topology.ts";
import { hostPort } from "../server/server_config.ts";
import { DoorFolder } from "./store.ts";
import { isProven } from "./key_proof.ts";
import { type Inside, openTunnel, type Tunnel } from "./tls_proxy.ts";
import { RevocationSync } from "./revocation_sync.ts";
import type { JoinAnswer, JoinRequest } from "./protocol.ts";

/** How often the gateway checks its files for changed settings, members and revocations. */
const LOOK_MS = 1_000;

/** The time limit for looking up a node's rejoin state. The requester waits only 2 seconds for the response. */
const RECALL_MS = 1_000;

/** The broker behind the gateway. */
export interface Host {
  address(): Promise<Inside>;
  /** Makes the broker reload the list of members. */
  reload(): Promise<void>;
  /** Stores the secret if it is the cluster secret of this node's plan. Returns false for any other secret. */
  receive?(secret: string): boolean;
  /** Returns the state that the node with this key needs to rejoin its cluster, or undefined if it is unavailable. */
  recall?(key: string): Promise<unknown>;
}

export class Door {
  readonly revocations: RevocationSync;
  private readonly ended = new AbortController();
  private readonly folder: DoorFolder;
  private readonly plans: PlanFolder;
  private readonly watching: Promise<void>;
  private readonly opening = Promise.withResolvers<void>();
  private tunnel: Tunnel | undefined;
  private openedAt = "";
  /** The proxy's current target, serialized for comparison. */
  private inside = "";
  private failure = "";
  /** The version of the store that the broker last loaded. */
  private seen: string;

  /** @param flags the command-line flags that a joining node must use, other than those for reaching this broker */
  constructor(
    nodeFolder: string,
    private readonly host: Host,
    private readonly flags: readonly string[],
    private readonly log: Log,
  ) {
    this.plans = new PlanFolder(nodeFolder);
    this.folder = new DoorFolder(nodeFolder);
    this.seen = this.folder.version;
    this.revocations = new RevocationSync(nodeFolder, () => this.reloadIfChanged(), log, this.ended.signal);
    this.watching = this.watch();
  }

  /** Resolves when the gateway first starts listening. */
  get opened(): Promise<void> {
    return this.opening.promise;
  }

  async close(): Promise<void> {
    this.ended.abort();
    await this.watching;
    await this.tunnel?.close();
  }

  private async watch(): Promise<void> {
    const { signal } = this.ended;
    for (; !signal.aborted; await sleep(LOOK_MS, undefined, { signal }).catch(() => {})) {
      try {
        await this.open();
        await this.reloadIfChanged();
      } catch (error) {
        this.fail(error);
      }
    }
  }

  private async reloadIfChanged(): Promise<void> {
    if (this.folder.version !== this.seen) await this.tellBroker();
  }

  /** Reloads the broker and records the version, because a redundant reload would drop connections during login. */
  private async tellBroker(): Promise<void> {
    const before = this.seen;
    this.seen = this.folder.version;
    await this.host.reload().catch((error) => {
      this.seen = before;
      throw error;
    });
  }

  /**
   * Starts listening once the gateway has settings, and restarts if the listen address changes. Also keeps the proxy's
   * target up to date.
   */
  private async open(): Promise<void> {
    const settings = this.folder.settings();
    if (settings === undefined) return;
    const wanted = hostPort(settings.listen);
    const address = await this.host.address();
    const inside = JSON.stringify(address);
    if (wanted === this.openedAt) {
      if (inside !== this.inside) this.tunnel?.lead(address);
      this.inside = inside;
      return;
    }
    await this.tunnel?.close();
    this.tunnel = undefined;
    this.tunnel = await openTunnel(settings, address, (request) => this.answer(request)).catch((error) => {
      this.folder.fail(settings.listen, textOf(error));
      throw error;
    });
    this.folder.forgetFailure();
    [this.openedAt, this.inside, this.failure] = [wanted, inside, ""];
    this.log.info("gateway listening for remote nodes", { listen: wanted });
    this.opening.resolve();
  }

  private fail(error: unknown): void {
    const reason = textOf(error);
    if (reason !== this.failure) this.log.error("gateway cannot accept remote nodes", { reason });
    this.failure = reason;
  }

  private async answer(text: string): Promise<string> {
    return JSON.stringify(
      await this.admit(text).catch((error): JoinAnswer => {
        this.fail(error);
        return { refusal: "the node that invited failed: its log has the reason" };
      }),
    );
  }

  private async recall(key: string): Promise<unknown> {
    return await Promise.race([this.host.recall?.(key), sleep(RECALL_MS, undefined, { ref: false })]);
  }

  private async admit(text: string): Promise<JoinAnswer> {
    const { secret, key, name, proof, revocations } = requestOf(text);
    if (revocations) return { refusal: "there is no invitation", revoked: this.folder.revocations() };
    // A request without a secret is a probe from `marmot invite`, or a broker's query about its cluster.
    if (secret === "") {
      const [cluster, over] = [this.plans.clusterOf(key), this.plans.takenOver];
      const { authority = "" } = this.folder.settings() ?? {};
      const isKnown = cluster !== undefined && proof !== undefined && isProven(key, authority, proof);
      const part = isKnown ? await this.recall(key).catch(() => undefined) ?? null : undefined;
      return { refusal: "there is no invitation", cluster, over, part };
    }
    if (this.host.receive?.(secret) === true) return { flags: [] };
    // The cluster secret arrived before the plan. The sender will retry.
    if (key === "") return { refusal: "there is no plan for a cluster" };
    // The invitation may have been revoked on another node while this gateway was offline.
    if (this.folder.hasInvitation(secret) && !await this.revocations.refresh()) {
      return { refusal: "the inviting node cannot reach its cluster to validate the invitation", code: "unavailable" };
    }
    const rejection = this.folder.admit(secret, key, name, new Date());
    if (rejection !== undefined) {
      this.log.warn("join request rejected", { name, reason: rejection.refusal });
      return rejection;
    }
    await this.tellBroker();
    this.log.info("node joined", { name });
    return { flags: this.flags };
  }
}

function textOf(error: unknown): string {
  return errorMessage(error);
}

/** Parses an untrusted request, and coerces its fields to the expected types. */
export function requestOf(text: string): JoinRequest {
  let found: Partial<Record<keyof JoinRequest, unknown>> = {};
  try {
    found = JSON.parse(text) ?? {};
  } catch {
    // A malformed request is rejected later, because it has no secret.
  }
  const { secret = "", key, name, proof, revocations } = found;
  return {
    secret: String(secret),
    key: String(key),
    name: String(name).slice(0, 200),
    proof: proof === undefined ? undefined : String(proof),
    ...(revocations === true ? { revocations } : {}),
  };
}
