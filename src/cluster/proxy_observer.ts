/**
 * Keeps proxy.json current with the reports of this node's proxy and with what all proxies have noticed, so that
 * `marmot doctor` needs no broker. The nodes share their notes in one registry key, which they write only on a change.
 * Another key has the rules of `--proxy-write auto`, which outlast the nodes that found them.
 */
import { BrokerUnreachableError } from "../core/errors.ts";
import { EVENTS } from "../core/events.ts";
import type { ProxyReport, RouteChanges } from "../core/proxy_report.ts";
import { jsonKey, type KeyValueRegistry } from "../core/registry_client.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { Notifier, runTask } from "../core/task_runner.ts";
import { writeAutoRoutes } from "../state/auto_routes_file.ts";
import { formatNodeName, type NodePlace } from "../state/data_directory.ts";
import { writeProxyReport } from "../state/proxy_report_file.ts";
import type { NodeStatus } from "../state/status.ts";
import { NODES_KEY } from "./status_poll.ts";

const RETRY_MS = 2_000;
/** Visitors choose the paths, so the oldest rules make room for new ones. */
const MAX_AUTO_ROUTES = 200;

interface ProxyNotes {
  readonly id: string;
  readonly name: string;
  readonly writingRoutes: readonly string[];
  /** The time of the last request that changed the schema. It is compared only for equality. */
  readonly migratedAt: string | undefined;
  /** The application has been running since before such a request on another node. */
  readonly predatesSchema: boolean;
}

const NOTES_KEY = jsonKey<readonly ProxyNotes[]>("proxies", []);
const ROUTES_KEY = jsonKey<readonly string[]>("write-routes", []);

interface ObserverContext {
  readonly place: NodePlace;
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly signal: AbortSignal;
  /** Returns undefined until the node has connected for the first time. */
  registry(): KeyValueRegistry | undefined;
  status(): Pick<NodeStatus, "id" | "events">;
}

export class ProxyObserver {
  private report: ProxyReport | undefined;
  /** Undefined until the registry has been read. */
  private peers: readonly ProxyNotes[] | undefined;
  private predatesSchema = false;
  private sharedText = "";
  private sharing: Promise<void> | undefined;
  private readonly changed = new Notifier();

  constructor(private readonly context: ObserverContext) {}

  /** The first report starts the exchange with other nodes, which lasts until the signal is aborted. */
  record(report: ProxyReport): void {
    this.report = report;
    this.predatesSchema &&= this.isApplicationRunning;
    this.sharing ??= this.share();
    if (JSON.stringify(this.buildNotes()) !== this.sharedText) this.changed.notify();
    this.save();
  }

  async changeRoutes({ added, removed }: RouteChanges): Promise<void> {
    const registry = this.context.registry();
    if (registry === undefined) throw new BrokerUnreachableError("the node has not connected yet");
    const change = (rules: readonly string[]) =>
      [...new Set([...rules, ...added])].filter((rule) => !removed.includes(rule)).slice(-MAX_AUTO_ROUTES);
    writeAutoRoutes(this.context.place.folder, await ROUTES_KEY.update(registry, change));
    // The reply may have overtaken that of a later change.
    this.changed.notify();
  }

  private get isApplicationRunning(): boolean {
    return this.report!.application === "up" || this.report!.application === "hung";
  }

  private buildNotes(): ProxyNotes {
    const { id, events } = this.context.status();
    return {
      id,
      name: formatNodeName(this.context.place.dbPath),
      writingRoutes: this.report!.writingRoutes.map(({ rule }) => rule).sort(),
      migratedAt: events?.find(({ code }) => code === EVENTS.requestChangedSchema.code)?.last,
      predatesSchema: this.predatesSchema,
    };
  }

  private save(): void {
    const { peers = [], context: { place } } = this;
    const all = [{ name: formatNodeName(place.dbPath), predatesSchema: this.predatesSchema }, ...peers];
    writeProxyReport(place, {
      ...this.report!,
      peerWritingRoutes: [...new Set(peers.flatMap(({ writingRoutes }) => writingRoutes))],
      staleSchemaNodes: all.filter(({ predatesSchema }) => predatesSchema).map(({ name }) => name),
    });
  }

  private async share(): Promise<void> {
    let watched: KeyValueRegistry | undefined;
    let subscriptions: (() => void)[] = [];
    const follow = (registry: KeyValueRegistry | undefined) => {
      for (const unsubscribe of subscriptions) unsubscribe();
      subscriptions = registry
        ? [NOTES_KEY, NODES_KEY, ROUTES_KEY].map((key) => key.watch(registry, () => this.changed.notify()))
        : [];
      watched = registry;
    };
    const run = () => {
      // A node that fails to join replaces its connection.
      const registry = this.context.registry();
      if (registry !== watched) follow(registry);
      return registry === undefined ? RETRY_MS : this.exchange(registry);
    };
    await runTask({ name: "share the proxy's findings", wakeOn: [this.changed.subscribe], run }, this.context);
    follow(undefined);
  }

  private async exchange(registry: KeyValueRegistry): Promise<void> {
    const own = this.buildNotes();
    const text = this.sharedText = JSON.stringify(own);
    const running = new Set((await NODES_KEY.get(registry)).filter(({ call }) => call !== null).map(({ id }) => id));
    const isPeer = ({ id }: ProxyNotes) => id !== own.id && running.has(id);
    // Other nodes would keep removing the notes of a node that is not in the directory yet.
    const stored = await NOTES_KEY.update(registry, (all) => {
      const isDue = running.has(own.id) && !all.some((notes) => JSON.stringify(notes) === text);
      return isDue ? [...all.filter(isPeer), own] : undefined;
    });
    const routes = await ROUTES_KEY.get(registry);
    if (this.context.signal.aborted) return;
    writeAutoRoutes(this.context.place.folder, routes);
    const isNew = ({ migratedAt }: ProxyNotes) =>
      migratedAt !== undefined && this.peers?.every((known) => known.migratedAt !== migratedAt);
    const peers = stored.filter(isPeer);
    const migrated = peers.find(isNew);
    this.peers = peers;
    if (migrated !== undefined && this.isApplicationRunning && !this.predatesSchema) {
      this.predatesSchema = true;
      const message = "a request on another node changed the schema; restart the application if it caches the schema";
      this.context.runtime.log.warn(message, { node: migrated.name });
      this.changed.notify();
    }
    this.save();
  }
}
