/** Lets nodes of other machines in: those that were invited, and those that came by an invitation before. */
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

/** How often it is looked whether somebody was invited, or is to be let in no more, ms */
const LOOK_MS = 1_000;

/** Whoever asks what it has forgotten waits for the answer for 2 s */
const RECALL_MS = 1_000;

/** The broker behind the door. */
export interface Host {
  address(): Promise<Inside>;
  /** Makes the broker know the members as they are now. */
  reload(): Promise<void>;
  /** Takes the secret by which brokers of a cluster know each other. @returns false for any other one */
  receive?(secret: string): boolean;
  /** What the node with this key has to know of the cluster that it has a part in; undefined while that is not known. */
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
  /** where it leads */
  private inside = "";
  private failure = "";
  /** of the folder, as the broker knows it */
  private seen: string;

  /** @param flags for the command line of a node that joins, besides those that lead to this broker */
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

  /** Resolves when it is open for the first time. */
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

  /** A second time would end connections that are being made. */
  private async tellBroker(): Promise<void> {
    const before = this.seen;
    this.seen = this.folder.version;
    await this.host.reload().catch((error) => {
      this.seen = before;
      throw error;
    });
  }

  /** Opens it when the first node is invited, and anew when it is to listen elsewhere; leads to where the broker is. */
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
    this.log.info("Nodes of other machines are let in", { listen: wanted });
    this.opening.resolve();
  }

  private fail(error: unknown): void {
    const reason = textOf(error);
    if (reason !== this.failure) this.log.error("Nodes of other machines can't be let in", { reason });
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
    // `marmot invite` asks whether this is the door; a broker, whether the others went on without it
    if (secret === "") {
      const [cluster, over] = [this.plans.clusterOf(key), this.plans.takenOver];
      const { authority = "" } = this.folder.settings() ?? {};
      const isKnown = cluster !== undefined && proof !== undefined && isProven(key, authority, proof);
      const part = isKnown ? await this.recall(key).catch(() => undefined) ?? null : undefined;
      return { refusal: "there is no invitation", cluster, over, part };
    }
    if (this.host.receive?.(secret) === true) return { flags: [] };
    // the node that makes a cluster is early, and tries again
    if (key === "") return { refusal: "there is no plan for a cluster" };
    // The invitation may have been revoked on another node while this gateway was offline.
    if (this.folder.hasInvitation(secret) && !await this.revocations.refresh()) {
      return { refusal: "the inviting node cannot reach its cluster to validate the invitation", code: "unavailable" };
    }
    const rejection = this.folder.admit(secret, key, name, new Date());
    if (rejection !== undefined) {
      this.log.warn("A node that wants to join is refused", { name, reason: rejection.refusal });
      return rejection;
    }
    await this.tellBroker();
    this.log.info("A node has joined", { name });
    return { flags: this.flags };
  }
}

function textOf(error: unknown): string {
  return errorMessage(error);
}

/** What comes from outside may be anything. */
export function requestOf(text: string): JoinRequest {
  let found: Partial<Record<keyof JoinRequest, unknown>> = {};
  try {
    found = JSON.parse(text) ?? {};
  } catch {
    // refused, since it has no secret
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
