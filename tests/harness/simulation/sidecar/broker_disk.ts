/**
 * Backs up the only broker's disk, and restores it later in the history. In half of the histories that disk also holds
 * the first node, the *server*. The nodes must then restart the stream or publish the lost changes again.
 */
import { SPLITS_KEY } from "../../../../src/cluster/splits.ts";
import type { LogFields } from "../../../../src/core/runtime_interface.ts";
import { decodeMessage } from "../../../../src/wire/message_codec.ts";
import type { Random } from "../../runner/random.ts";
import type { SidecarCluster } from "./cluster.ts";
import { writeConflicts } from "./conflicts.ts";
import type { Sidecar } from "./node.ts";
import { restoreDisk, saveDisk } from "./old_disks.ts";
import { write } from "./writes.ts";

/** Longer than the network delays a message. */
const DOWNTIME_MS = 31_000;
/** A split that lasts this long needs an operator. A recovery takes about ten seconds. */
const REFUSAL_MS = 30_000;
const MOVES = "__marmot__renumbered";
const COUNTED_EVENTS: Readonly<Record<string, string>> = {
  stream_reinitialized: "streams restarted",
  stream_resumed: "streams resumed",
  lost_changes_republished: "republications",
};

/** Ends a history in which a node has stopped for a documented reason, and needs an operator. */
export class SplitCluster extends Error {}

export class BrokerDisk {
  private backup: { restore(): void; readonly hasServer: boolean } | undefined;
  /** True while no migration may run, because one since the backup usually makes the nodes give up. */
  holdsMigrations = false;
  /** True from the restore until the end of its round. */
  isRecovering = false;
  /** True if something since the backup allows a node to give up. */
  private mayRefuse = false;
  private refusedAt: number | undefined;

  constructor(private readonly cluster: SidecarCluster) {
    if (cluster.has("broker")) cluster.stream.clock = () => Math.trunc(cluster.time.now);
  }

  /** Returns true if this step is the backup or the restore. */
  async perform(random: Random, step: number): Promise<boolean> {
    const { cluster } = this;
    const backupStep = Math.floor(cluster.scenario.steps / 4);
    if (!cluster.has("broker") || step % backupStep !== 0) return false;
    if (step === backupStep) await this.backUp(random, step);
    else if (step === 2 * backupStep && this.backup !== undefined) await this.restore(random, step);
    else return false;
    return true;
  }

  private async backUp(random: Random, step: number): Promise<void> {
    const { cluster } = this;
    const [hasServer, holdsMigrations] = [random.below(2) === 0, random.below(4) > 0];
    if (holdsMigrations && (cluster.releases.length > cluster.settledReleases || cluster.hasManualDdl)) {
      await cluster.endRound();
    }
    write(cluster.nodes[0]!, random, `w${step}`);
    await cluster.run(random.pick([0, 2, 50]));
    cluster.tell("the", "broker has its disk saved");
    if (hasServer) saveDisk(cluster.nodes[0]!);
    this.backup = { restore: cluster.broker.backUp(), hasServer };
    this.holdsMigrations = holdsMigrations;
    // If all earlier messages have expired, a node cannot tell that none of the later ones has.
    const isEmpty = cluster.stream.state().firstSequence > cluster.stream.end;
    this.mayRefuse = !holdsMigrations || isEmpty;
  }

  private async restore(random: Random, step: number): Promise<void> {
    const { cluster, cluster: { broker, nodes } } = this;
    const { hasServer, restore } = this.backup!;
    if (cluster.has("conflict")) await writeConflicts(cluster, random, step, 8);
    // The restore destroys what only the server has.
    if (hasServer) {
      await cluster.endRound();
      nodes[0]!.interruption = undefined;
    }
    const [server, devices] = hasServer ? [nodes[0]!, nodes.slice(1)] : [undefined, nodes];
    // The devices lose different amounts.
    if (random.below(2) === 0) random.pick(devices).disconnect();
    write(random.pick(devices), random, `w${step}`);
    await cluster.run(random.pick([0, 50, 1_000]));
    for (const node of nodes) node.disconnect();
    for (const { alive } of nodes) alive?.link?.handleBrokerShutdown();
    broker.up = false;
    await cluster.run(cluster.has("lossy") ? DOWNTIME_MS : 1_000);
    for (const { heldPublishes } of nodes) heldPublishes.length = 0;
    cluster.tell("the", "broker gets back its saved disk");
    cluster.counters.add("brokers restored");
    const unrepeated = this.findUnrepeatedMessage();
    restore();
    // A node cannot tell such a message from one that the stream has received since the restore.
    this.mayRefuse ||= !hasServer && unrepeated <= cluster.stream.end;
    broker.up = this.isRecovering = true;
    // A node that still needs a resync looks to the others as if it followed the stream, so none restarts it.
    const lagSql = `SELECT 1 FROM __marmot__cursors WHERE cursor + 1 < ${cluster.stream.state().firstSequence}`;
    this.mayRefuse ||= !hasServer && nodes.some((node) => node.column(lagSql).length > 0);
    if (server !== undefined) return await this.restoreServer(server, random, step);
    // No member can restart the stream with a change that only a device has.
    const readEnd = (node: Sidecar) => Number(node.column("SELECT cursor FROM __marmot__cursors")[0]);
    const membersEnd = Math.max(...nodes.filter(({ isDevice }) => !isDevice).map(readEnd));
    this.mayRefuse ||= nodes.some((node) => node.isDevice && readEnd(node) > membersEnd);
    const returning = random.below(4) > 0 ? nodes : [random.pick(nodes)];
    // The stream may be restarted without the changes of a node that is away.
    this.mayRefuse ||= returning !== nodes || nodes.some(({ alive }) => alive === undefined);
    for (const node of returning) node.recover();
  }

  /** Returns the first message that follows a lost one of its node's current epoch, or Infinity. */
  private findUnrepeatedMessage(): number {
    const messages = this.cluster.stream.messages.map(({ sequence, data }) => ({ ...decodeMessage(data), sequence }));
    const rejected = Map.groupBy(messages, ({ origin }) => origin).values().flatMap((all) => {
      const current = all.filter(({ epoch }) => epoch === all.at(-1)!.epoch);
      return current.filter(({ number }, i) => i > 0 && number > current[i - 1]!.number + 1);
    });
    return Math.min(...rejected.map(({ sequence }) => sequence));
  }

  /** The server takes writes before the devices return. */
  private async restoreServer(server: Sidecar, random: Random, step: number): Promise<void> {
    restoreDisk(server, "old");
    for (const values of server.readContents().values().toArray().flat()) {
      const row = this.cluster.expected.rows.get(String(values.token));
      if (row !== undefined) row.restored = values;
    }
    server.recover();
    while (server.alive?.started === false) await this.cluster.run(10);
    for (const letter of "xyz") {
      write(server, random, `w${step}${letter}`);
      await this.cluster.run(random.pick([0, 50, 1_000]));
    }
    // These writes need other names than those before the restore.
    if (this.cluster.has("conflict")) await writeConflicts(this.cluster, random, 100 + step, 12);
  }

  /** A lost row gets a new ID if the cluster has generated its own again. A node must have recorded both. */
  allowRecordedIds(): void {
    const { nodes, expected } = this.cluster;
    const hasMoves = (node: Sidecar) => node.column(`SELECT 1 FROM sqlite_schema WHERE name = '${MOVES}'`).length > 0;
    const moves = nodes.filter((node) => this.isRecovering && hasMoves(node))
      .flatMap(({ app }) => app.prepare(`SELECT table_name, old_id, new_id FROM ${MOVES}`).all());
    for (const { table_name, old_id, new_id } of moves) {
      for (const { allowed } of expected.list(String(table_name)).flatMap(({ cells }) => cells.get("id") ?? [])) {
        if (allowed.includes(Number(old_id)) && !allowed.includes(Number(new_id))) allowed.push(Number(new_id));
      }
    }
  }

  noteEvent({ code }: LogFields): void {
    const name = COUNTED_EVENTS[String(code)];
    if (name !== undefined) this.cluster.counters.add(name);
    // Like an image, the lost changes do not show when a child was added or why its parent is missing.
    if (code === "lost_changes_republished") this.cluster.expected.hasImage = true;
    // A node that has resynced since the backup cannot tell which of the restored server's changes it has applied.
    this.mayRefuse ||= code === "resync_completed" && this.backup?.hasServer === true && !this.isRecovering;
  }

  noteExpiry(): void {
    this.mayRefuse = true;
  }

  /** Returns true if a node has given up, and was allowed to. Call it repeatedly while the cluster settles. */
  hasSplit(): boolean {
    const { nodes, time: { now } } = this.cluster;
    this.refusedAt = this.isRecovering && this.mayRefuse && nodes.some((node) => this.reportsSplit(node))
      ? this.refusedAt ?? now
      : undefined;
    return this.refusedAt !== undefined && now - this.refusedAt >= REFUSAL_MS;
  }

  /** The other nodes do not report a device's lost changes, so the device itself must have stopped for them. */
  private reportsSplit(node: Sidecar): boolean {
    if (node.reportsFault("cluster_split")) return true;
    if (!node.isDevice || !node.alive?.started) return false;
    const { id, shards: [shard] } = node.alive.running.status();
    const { nodes = [] } = JSON.parse(this.cluster.broker.registry!.values.get(SPLITS_KEY.name) ?? "{}");
    return shard?.stopped !== undefined && nodes.includes(id);
  }

  noteSettled(): void {
    if (this.isRecovering) this.holdsMigrations = this.isRecovering = false;
  }
}
