/** Reports the file sync's unfinished work to commands and to the cluster, and lets a joining node wait for the cluster's. */
import { listNodes, readNodeReports } from "../../cluster/node_directory.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { formatPosition } from "../../core/position.ts";
import { ProgressReporter } from "../../core/progress.ts";
import { pollUntil, retryBroker } from "../../core/retry.ts";
import { sum } from "../../core/numbers.ts";
import { type BacklogReport, describeBacklog, writeBacklogReport } from "../../state/file_backlog.ts";
import type { SyncContext } from "./context.ts";
import type { Failures } from "./failures.ts";
import { announceImport, listEarlierImports } from "./imports.ts";
import type { IncomingFiles } from "./incoming.ts";
import type { LocalChanges } from "./local_changes.ts";

/** More files than this are not just the work in progress of a busy site. */
const MAX_ORDINARY_FILES = 200;
const JOIN_POLL_INTERVAL_MS = 250;
/** A joining node waits this long for one that has stopped. The site must survive the loss of that machine. */
const ABSENCE_TIMEOUT_MS = 30_000;

export class Backlog implements Disposable {
  /** True until the first scan has ended. */
  private isStarting = true;
  /** The time up to which the local changes belong to an import. */
  private importUntil = -Infinity;
  /** The nodes whose imports preceded this node's join and have not ended, and the files that they have left. */
  private importers: string[] = [];
  private awaited = 0;
  private written = "";
  /** An earlier process may have left an announcement. */
  private announced: number | undefined = 0;
  private progress: ProgressReporter | undefined;

  constructor(
    private readonly context: SyncContext,
    private readonly nodeId: string,
    private readonly changes: LocalChanges,
    private readonly incoming: IncomingFiles,
    private readonly uncaptured: Failures,
  ) {}

  /** Updates the report for commands, and logs the progress of a long backlog. */
  report(): void {
    const { files, unfinished } = this.measure();
    if (!files.behind) this[Symbol.dispose]();
    else this.progress ??= new ProgressReporter(this.context, () => this.describeProgress());
    const text = JSON.stringify({ files, unfinished });
    if (text !== this.written) writeBacklogReport(this.context.tables.path, { files, unfinished });
    this.written = text;
  }

  async announce({ registry }: Broker): Promise<void> {
    const { lease, isReadOnly, signal } = this.context;
    const { files, isImporting } = this.measure();
    // A replica stores no files, but it withdraws what it announced while it was writable.
    const left = isImporting && !isReadOnly ? files.unstored : undefined;
    if (left === this.announced && !this.isStarting) return;
    if (left === undefined && !isReadOnly) await lease.confirmUnleased(signal);
    await announceImport(registry, this.nodeId, left);
    this.announced = left;
  }

  /** Waits until the files that the site had before this node are on its disk. */
  async waitForCluster(broker: Broker): Promise<void> {
    const { lease, clock, signal } = this.context;
    const until = (holds: () => Promise<boolean>) =>
      pollUntil(() => retryBroker(holds, clock, signal), JOIN_POLL_INTERVAL_MS, clock, signal);
    const earlier = await retryBroker(() => listEarlierImports(broker.registry, this.nodeId), clock, signal);
    this.importers = earlier.map(({ node }) => node);
    let seenAt = clock.now();
    await until(async () => {
      const before = this.awaited;
      await this.followImporters(broker);
      if (this.awaited !== before) seenAt = clock.now();
      if (clock.now() - seenAt < ABSENCE_TIMEOUT_MS) return this.importers.length === 0;
      const nodes = await listNodes(broker, this.context, signal);
      seenAt = clock.now();
      return !nodes.some(({ id, state }) => state === "runs" && this.importers.includes(id));
    });
    await until(async () => {
      const { lastSequence } = await broker.streams[0]!.state();
      const position = formatPosition({ cluster: lease.cluster, sequences: [lastSequence] });
      return await lease.catchUp({ position, signal });
    });
    await this.incoming.applyChanges();
  }

  /** Describes the uploads for which the join has given up waiting, until they arrive or their node is forgotten. */
  async findAbsentUploads(broker: Broker): Promise<string | undefined> {
    if (this.importers.length === 0 || this.context.placed.isJoining) return undefined;
    await this.followImporters(broker);
    const nodes = (await readNodeReports(broker.registry)).filter(({ id }) => this.importers.includes(id));
    this.importers = nodes.map(({ id }) => id);
    if (nodes.length === 0) return undefined;
    return `${this.awaited || "some"} uploads exist only on ${nodes.map(({ name }) => name).join(" and ")}; ` +
      "start that node, or run `marmot forget NODE` if it is lost";
  }

  recordFirstScan(): void {
    this.isStarting = false;
  }

  private async followImporters({ registry }: Broker): Promise<void> {
    const open = (await listEarlierImports(registry, this.nodeId)).filter(({ node }) => this.importers.includes(node));
    this.importers = open.map(({ node }) => node);
    this.awaited = sum(open.map(({ files }) => files));
  }

  [Symbol.dispose](): void {
    this.progress?.[Symbol.dispose]();
    this.progress = undefined;
  }

  private describeProgress() {
    return { task: "replicating uploads", detail: describeBacklog(this.measure().files) };
  }

  /** Skipped files do not count. They are reported as a problem, and waiting would not store them. */
  private measure(): BacklogReport & { readonly isImporting: boolean } {
    const { changes, incoming, uncaptured, isStarting, context: { placed } } = this;
    let older = changes.backlog.size - uncaptured.paths.filter((path) => changes.backlog.has(path)).length;
    let [recent, first, last] = [0, Infinity, -Infinity];
    for (const [path, { at }] of changes.recent) {
      if (uncaptured.has(path)) continue;
      if (changes.backlog.has(path)) older--;
      [recent, first, last] = [recent + 1, Math.min(first, at), Math.max(last, at)];
    }
    if (recent > MAX_ORDINARY_FILES) this.importUntil = last;
    const isImporting = isStarting || older > 0 || first <= this.importUntil;
    const { remaining: unwritten, busySince } = incoming;
    const files = {
      scanning: isStarting || changes.isScanning,
      unstored: older + recent,
      unwritten,
      awaited: placed.isJoining ? this.awaited : null,
      behind: isImporting || placed.isJoining || unwritten > MAX_ORDINARY_FILES,
    };
    if (busySince !== undefined) [first, last] = [Math.min(first, busySince), Math.max(last, busySince)];
    return { files, unfinished: first <= last ? { first, last } : undefined, isImporting };
  }
}
