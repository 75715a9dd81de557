/**
 * Implements both sides of a status poll. See docs/internals/formats.md for the keys.
 *
 * The node directory is one registry entry that lists every node. In a direct poll, each node writes its report to a
 * key of its own, and the poller receives all of them at once. Custom registries without `put` and `onWrite` only have
 * the roll call: each node updates the directory by compare-and-set, one after the other.
 */
import { Alarm, sleepUntilWoken } from "../core/async.ts";
import type { Registry } from "../core/broker_interface.ts";
import { DIRECTORY_LIST, jsonKey, RegistryKey, supportsKeys, supportsWatch, textKey } from "../core/registry_client.ts";
import type { Clock, Runtime } from "../core/runtime_interface.ts";
import { sha256Hex } from "../core/sha256.ts";
import { runTask } from "../core/task_runner.ts";
import { listFaults } from "../state/faults.ts";
import { buildReport, hasSameIdentity, type NodeReport, type ReportSource, selectReported } from "./node_report.ts";

export const NODES_KEY = jsonKey<readonly NodeReport[]>(DIRECTORY_LIST.name, []);
const ROLL_CALL_KEY = textKey("roll-call");
/** Holds a poll ID and, after a space, a digest of the node IDs in the directory. */
const REQUEST_KEY_NAME = "poll.request";
/** The same for a poll that spares the devices. They do not subscribe to it. */
const SERVERS_KEY_NAME = "poll.servers";
const REPORT_KEY_PREFIX = "report.";
/** The feature of the nodes that respond to direct polls. */
const DIRECT_POLL_FEATURE = "direct-poll";
/** Those nodes ignore a roll call whose ID has this suffix, because it accompanies a direct poll. */
const ACCOMPANYING_SUFFIX = "-direct";
/** A poll ends when no further node has responded for this long, plus twice the time of a request to the broker. */
export const RESPONSE_TIMEOUT_MS = 3_000;
const CHECK_INTERVAL_MS = 100;
/** A slow disk must not make a node appear silent. */
const SYNC_TIMEOUT_MS = 500;
const DIGEST_DIGITS = 16;

export const WAITING_POLL_PREFIX = "wait-";
export const SERVERS_POLL_PREFIX = "servers-";
/** Monitoring spares the links of the devices, so they report unasked: this often, and when their faults change. */
export const DEVICE_REPORT_INTERVAL_MS = 300_000;
const FAULT_CHECK_INTERVAL_MS = 10_000;

interface RespondingNode extends ReportSource {
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  /** The node ID that last used this data directory. It differs if the database was lost and fetched from a peer. */
  readonly previousId?: string | undefined;
  /** Called for each poll of a command that waits for this node's cursors. */
  readonly onAwaited?: () => void;
  /** Returns another object after the file was replaced. */
  readonly replication?: () => { hurryBookkeeping(): Promise<void> };
  /** Returns the committed cursors, even while a resync keeps the shards out of the status. */
  readonly readCursors?: () => readonly number[] | undefined;
}

type DirectRegistry = Registry & Required<Pick<Registry, "put" | "onWrite">>;

function supportsDirectPolls(registry: Registry): registry is DirectRegistry {
  return registry.put !== undefined && registry.onWrite !== undefined;
}

export function getReportKey(id: string): RegistryKey<NodeReport | undefined> {
  return new RegistryKey(REPORT_KEY_PREFIX + id, (text) => text ? JSON.parse(text) : undefined, JSON.stringify);
}

function digestIds(nodes: readonly NodeReport[]): string {
  return sha256Hex(nodes.map(({ id }) => id).sort().join()).slice(0, DIGEST_DIGITS);
}

function createReport(registry: Registry, node: ReportSource, pollId: string | null): NodeReport {
  const report = buildReport(node, pollId);
  if (!supportsDirectPolls(registry)) return report;
  return { ...report, features: [...report.features ?? [], DIRECT_POLL_FEATURE] };
}

const syncedCursors = new WeakMap<object, string>();

/** Returns cursors that survive a power failure. It syncs the database only if they have changed. */
async function makeCursorsDurable(node: RespondingNode): Promise<NodeReport["durable"]> {
  const [session, cursors] = [node.replication?.() ?? node, node.readCursors?.()];
  const disk = node.runtime.createCommitSync?.(node.place.dbPath);
  if (cursors === undefined || syncedCursors.get(session) !== String(cursors)) await disk?.makeDurable();
  syncedCursors.set(session, String(cursors));
  return disk && cursors;
}

/** Returns undefined if the sync fails or takes too long. */
export async function syncCursors(node: RespondingNode, timeoutMs: number): Promise<NodeReport["durable"]> {
  const { runtime } = node;
  let durable: NodeReport["durable"];
  const ended = makeCursorsDurable(node).then((cursors) => void (durable = cursors))
    .catch((error) => runtime.log.debug("cannot sync the cursors", { error: String(error) }));
  await sleepUntilWoken(ended, (stop) => runtime.clock.sleep(timeoutMs, stop));
  return durable;
}

/** Keeps this node in the directory and responds to status polls, until the signal is aborted. */
export async function respondToStatusPolls(registry: Registry, node: RespondingNode): Promise<void> {
  if (!supportsWatch(registry)) return;
  const entry = new DirectoryEntry(registry, node);
  const registering = runTask({
    name: "update the node directory",
    wakeOn: [(wake) => entry.watch(wake)],
    run: () => entry.update(),
  }, node);
  if (!supportsDirectPolls(registry)) return await registering;
  const { isDevice } = registry;
  let pollId = "";
  let lastReport: NodeReport | undefined;
  let sent = "";
  /** A device reports whenever this changes. A failed report is not repeated, because a reconnection sends one. */
  const summarize = (status = node.status()) => {
    const codes = selectReported(listFaults(node.place, status), status).map(({ code }) => code);
    return `${Math.floor(node.runtime.clock.now() / DEVICE_REPORT_INTERVAL_MS)} ${codes}`;
  };
  const watch = (key: string) => (wake: () => void) =>
    registry.onWrite(key, (request) => {
      if (request !== undefined) {
        const [id = "", digest = ""] = request.split(" ");
        pollId = id;
        entry.checkAgainst(digest);
      }
      wake();
    });
  const run = async () => {
    // A device avoids reading the directory. Whatever removes its entry also removes its last report.
    const last = isDevice && lastReport;
    if (last && ((await readLatestReport(registry, last.id))?.time ?? "") < last.time) entry.requestUpdate();
    const isAwaited = pollId.startsWith(WAITING_POLL_PREFIX);
    if (isAwaited) node.onAwaited?.();
    await node.replication?.().hurryBookkeeping();
    const durable = await syncCursors(node, SYNC_TIMEOUT_MS);
    if (node.signal.aborted) return;
    const report = { ...createReport(registry, node, pollId), durable };
    if (isDevice) sent = summarize();
    entry.checkIdentity(report);
    // A power failure must not take back the cursors on which the command relies.
    if (isAwaited) await makeCursorsDurable(node);
    await registry.put(getReportKey(report.id).name, JSON.stringify(report));
    lastReport = report;
  };
  const wakeOn = [REQUEST_KEY_NAME, ...isDevice ? [] : [SERVERS_KEY_NAME]].map(watch);
  const renewal = { name: "renew the report", intervalMs: FAULT_CHECK_INTERVAL_MS, startsAsleep: true };
  const renewing = isDevice && runTask({ ...renewal, run: () => summarize() === sent ? undefined : run() }, node);
  await Promise.all([registering, renewing, runTask({ name: "respond to a status poll", wakeOn, run }, node)]);
}

/** Maintains a node's entry in the directory, which is read only when the entry may be missing or outdated. */
class DirectoryEntry {
  /** IDs that this node had earlier. */
  private readonly formerIds: Set<string | undefined>;
  /** The entry and the digest of the directory, as of the last update. */
  private stored: { readonly report: NodeReport; readonly digest: string } | undefined;
  private isUpdateDue = true;
  /** A roll call that no direct poll accompanies is waiting, even if a later one has replaced its ID. */
  private isCalled = false;
  private wake = () => {};

  constructor(private readonly registry: Registry, private readonly node: RespondingNode) {
    this.formerIds = new Set([node.previousId]);
  }

  watch(wake: () => void): () => void {
    const { registry } = this;
    this.wake = wake;
    const stopWatching = ROLL_CALL_KEY.watch(registry, wake);
    const stopListening = registry.onWrite?.(ROLL_CALL_KEY.name, (call) => {
      if (call === undefined) this.checkAgainst("");
      else this.isCalled ||= !call.endsWith(ACCOMPANYING_SUFFIX);
    });
    return () => {
      stopWatching();
      stopListening?.();
    };
  }

  /** Updates the entry if the directory has different nodes now. It may have been lost with the registry. */
  checkAgainst(digest: string): void {
    if (!this.registry.isDevice && digest !== this.stored?.digest) this.requestUpdate();
  }

  checkIdentity(report: NodeReport): void {
    if (this.stored !== undefined && !hasSameIdentity(report, this.stored.report)) this.requestUpdate();
  }

  requestUpdate(): void {
    this.isUpdateDue = true;
    this.wake();
  }

  async update(): Promise<void> {
    const { registry, formerIds } = this;
    const call = await ROLL_CALL_KEY.get(registry) ?? "";
    const isUnanswered = call !== this.stored?.report.call && !call.endsWith(ACCOMPANYING_SUFFIX);
    const isCalled = this.isCalled || !supportsDirectPolls(registry) || isUnanswered;
    if (!isCalled && !this.isUpdateDue && this.stored !== undefined) return;
    [this.isCalled, this.isUpdateDue, this.stored] = [false, false, undefined];
    const report = createReport(registry, this.node, call);
    // An entry with a former ID but a different name is of a database that was moved, and may be running elsewhere.
    const isReplaced = ({ id, name }: NodeReport) => id === report.id || (formerIds.has(id) && name === report.name);
    const isCurrent = (entry: NodeReport) =>
      hasSameIdentity(entry, report) && entry.call !== null && (!isCalled || entry.call === call);
    const nodes = await NODES_KEY.update(registry, (nodes) => {
      const own = nodes.filter(isReplaced);
      if (supportsDirectPolls(registry) && own.length === 1 && isCurrent(own[0]!)) return undefined;
      return [...nodes.filter((node) => !isReplaced(node)), report];
    });
    formerIds.add(report.id);
    this.stored = { report, digest: digestIds(nodes) };
  }
}

/** Marks this node as stopped, so that polls do not wait for it. */
export async function reportStopped(
  registry: Registry,
  node: ReportSource,
  durable?: readonly number[],
): Promise<void> {
  if (!supportsWatch(registry)) return;
  const report = { ...createReport(registry, node, null), durable };
  await Promise.all([
    // A distant node exits before it can update the directory, but this write needs no response.
    registry.put?.(getReportKey(report.id).name, JSON.stringify(report)),
    NODES_KEY.update(registry, (nodes) => {
      const others = nodes.filter(({ id }) => id !== report.id);
      // The node does not wait for this update, and may have left meanwhile.
      return report.forgetAfterMs !== undefined && others.length === nodes.length ? undefined : [...others, report];
    }),
  ]);
}

/** Returns the report with which a running node last responded. */
export async function readLatestReport(registry: Registry, id: string): Promise<NodeReport | undefined> {
  if (supportsDirectPolls(registry)) return await getReportKey(id).get(registry);
  return (await NODES_KEY.get(registry)).find((node) => node.id === id);
}

export async function deleteReport(registry: Registry, id: string): Promise<void> {
  await registry.put?.(getReportKey(id).name, "");
}

/** Starts a poll and returns every node's latest report. Reports that arrived in time have `call` set to `pollId`. */
export async function collectReports(
  registry: Registry,
  pollId: string,
  clock: Clock,
  signal: AbortSignal,
): Promise<readonly NodeReport[]> {
  if (!supportsKeys(registry)) return [];
  const startedAt = clock.now();
  const directory = await NODES_KEY.get(registry);
  const timeoutMs = RESPONSE_TIMEOUT_MS + 2 * (clock.now() - startedAt);
  const poll = new Poll(registry, pollId, directory, clock);
  const unsubscribe = registry.onWrite?.(`${REPORT_KEY_PREFIX}*`, (text) => {
    if (text) poll.record(JSON.parse(text));
  });
  try {
    await poll.start();
    await poll.waitForResponses(timeoutMs, signal);
  } finally {
    unsubscribe?.();
  }
  return await poll.finish();
}

/** The state of one poll. Any new report counts, because a node responds only to the latest of concurrent polls. */
class Poll {
  private readonly reports: Map<string, NodeReport>;
  private readonly responded = new Set<string>();
  /** The nodes that are listed as stopped but may have started again. A node claims its ID before it can report. */
  private readonly returning: Set<string>;
  private readonly alarm = new Alarm();
  private readonly sparesDevices: boolean;
  private lastProgressAt = 0;

  constructor(
    private readonly registry: Registry,
    private readonly id: string,
    private readonly directory: readonly NodeReport[],
    private readonly clock: Clock,
  ) {
    this.reports = new Map(directory.map((node) => [node.id, node]));
    this.sparesDevices = id.startsWith(SERVERS_POLL_PREFIX);
    this.returning = new Set(directory.filter((node) => node.call === null && this.isDirect(node)).map(({ id }) => id));
  }

  private isDirect({ features }: NodeReport): boolean {
    return supportsDirectPolls(this.registry) && features?.includes(DIRECT_POLL_FEATURE) === true;
  }

  private listAwaited(): NodeReport[] {
    return [...this.reports.values()]
      .filter(({ id, call }) => (call !== null || this.returning.has(id)) && !this.responded.has(id))
      .filter((node) => !(this.sparesDevices && node.device && this.isDirect(node)));
  }

  private get needsRollCall(): boolean {
    return this.listAwaited().some((node) => !this.isDirect(node));
  }

  async start(): Promise<void> {
    const { registry, id } = this;
    if (!supportsDirectPolls(registry)) await ROLL_CALL_KEY.set(registry, id);
    else {
      await Promise.all([
        registry.put(this.sparesDevices ? SERVERS_KEY_NAME : REQUEST_KEY_NAME, `${id} ${digestIds(this.directory)}`),
        this.needsRollCall && ROLL_CALL_KEY.set(registry, id + ACCOMPANYING_SUFFIX),
      ]);
    }
    this.lastProgressAt = this.clock.now();
  }

  record(report: NodeReport): void {
    this.reports.set(report.id, report.call === null ? report : { ...report, call: this.id });
    if (this.responded.has(report.id)) return;
    this.responded.add(report.id);
    this.lastProgressAt = this.clock.now();
    this.alarm.ring();
  }

  async waitForResponses(timeoutMs: number, signal: AbortSignal): Promise<void> {
    const { registry, clock } = this;
    for (;;) {
      const woken = this.alarm.next();
      if (this.needsRollCall || !supportsDirectPolls(registry)) await this.readRollCall();
      await this.dropUnclaimed();
      const remainingMs = this.lastProgressAt + timeoutMs - clock.now();
      if (this.listAwaited().length === 0 || remainingMs <= 0) return;
      const dueAt = clock.now() + CHECK_INTERVAL_MS;
      if (this.needsRollCall) await clock.sleep(CHECK_INTERVAL_MS, signal);
      else await sleepUntilWoken(woken, (stop) => clock.sleep(CHECK_INTERVAL_MS, AbortSignal.any([stop, signal])));
      // Responses stay unread while this process is blocked, so that time does not count.
      this.lastProgressAt = Math.min(clock.now(), this.lastProgressAt + Math.max(0, clock.now() - dueAt));
    }
  }

  /** Stops waiting for the stopped nodes whose ID no process claims. A stopping node releases its claim last. */
  private async dropUnclaimed(): Promise<void> {
    const stopped = this.listAwaited().filter(({ call }) => call === null);
    await Promise.all(stopped.map(async ({ id }) => {
      if (!await this.registry.isLeased?.(id)) this.returning.delete(id);
    }));
  }

  private async readRollCall(): Promise<void> {
    const calls = new Map(this.directory.map(({ id, call }) => [id, call]));
    const nodes = await NODES_KEY.get(this.registry);
    for (const node of nodes) {
      if (node.call !== calls.get(node.id) && !this.responded.has(node.id)) this.record(node);
    }
    // A node that has changed its ID removes its former entry.
    for (const id of calls.keys()) {
      if (!nodes.some((node) => node.id === id)) this.reports.delete(id);
    }
  }

  /** Returns all reports. For a node that did not respond, the directory may not have the latest one. */
  async finish(): Promise<NodeReport[]> {
    return await Promise.all([...this.reports.values()].map(async (entry) => {
      if (!this.isDirect(entry) || entry.call === this.id) return entry;
      const key = getReportKey(entry.id);
      const stored = await this.registry.readDated?.(key.name);
      const latest: NodeReport | undefined = stored?.text ? JSON.parse(stored.text) : await key.get(this.registry);
      // The clock of a device can go back at any start.
      const isNewer = latest !== undefined && entry.call !== null && (entry.device || latest.time >= entry.time);
      return { ...isNewer ? latest : entry, ...stored?.time && { lastContact: stored.time } };
    }));
  }
}
