/** Tells a node that is working through a backlog from one that is stuck or gone, by repeated status polls. */
import type { Broker } from "../core/broker_interface.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { type ListedNode, listNodes } from "./node_directory.ts";

/** A node of a busy cluster is always slightly behind. It has a backlog if its next message is this old. */
const MIN_LAG_SECONDS = 3;
/** A cursor advances only after a whole message, and the largest takes over two minutes at 64 kbit/s. */
const STALL_TIMEOUT_MS = 180_000;

export class BacklogTracker {
  /** Each node's position at the last poll, and since when it has been there. */
  private readonly positions = new Map<string, { readonly position: string; readonly since: number }>();
  private polling: Promise<readonly ListedNode[]> | undefined;

  constructor(
    private readonly broker: Pick<Broker, "registry" | "streams">,
    private readonly runtime: Runtime,
    private readonly signal: AbortSignal,
  ) {}

  /** Returns true if one of the nodes has a backlog and has not stalled, or if the broker cannot be asked right now. */
  async isCatchingUp(ids: readonly string[]): Promise<boolean> {
    const { broker, runtime, signal } = this;
    try {
      const nodes = await (this.polling ??= listNodes(broker, runtime, signal).finally(() => this.polling = undefined));
      const verdicts = nodes.filter(({ id }) => ids.includes(id)).map((node) => this.isAdvancing(node));
      return (await Promise.all(verdicts)).includes(true);
    } catch (error) {
      runtime.log.debug("failed to poll the nodes; will retry", { error: String(error) });
      return true;
    }
  }

  private async isAdvancing({ id, state, stops, cursors, pending, behind }: ListedNode): Promise<boolean> {
    if (state === "stopped" || stops.length > 0 || (behind.seconds < MIN_LAG_SECONDS && pending === 0)) return false;
    // On a congested link, the poll waits behind the backlog too.
    if (state === "silent" && !await this.broker.registry.isLeased?.(id)) return false;
    const [now, position] = [this.runtime.clock.now(), cursors.join()];
    if (this.positions.get(id)?.position !== position) this.positions.set(id, { position, since: now });
    return now - this.positions.get(id)!.since < STALL_TIMEOUT_MS;
  }
}
