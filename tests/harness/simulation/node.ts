/** Simulates a node: its database file, its application and, while one is running, its Marmot process. */
import { mkdirSync } from "node:fs";
import type { LogFields } from "../../../src/core/runtime_interface.ts";
import type { StatementFault } from "./application.ts";
import { Application } from "./application.ts";
import { MigrationModel } from "./migration_oracle.ts";
import type { Position } from "./cluster_broker.ts";
import { NodeFile } from "./file.ts";
import { type NetworkFaults, NO_FAULTS } from "./link.ts";
import { countSchemaChanges } from "./operator.ts";
import { clonePeer } from "./cloning.ts";
import { JobObserver } from "./job_observer.ts";
import { buildPolicy } from "./merging.ts";
import { type Job, type ProcessHost, SimulatedProcess, type Speed } from "./process.ts";
import { Violation } from "./violation.ts";
import type { World } from "./world.ts";

export interface SavedCopy {
  readonly path: string;
  readonly ahead: ReadonlySet<string>;
  readonly changes: number;
  readonly rebuilt: string | undefined;
}

export class SimulatedNode implements ProcessHost {
  readonly file: NodeFile;
  readonly application: Application;
  process: SimulatedProcess | undefined;
  id = "";
  /** Syncs only take time here. These histories roll files back further than a power cut could. */
  readonly disk = { beginSync: () => () => {} };
  readonly copies: SavedCopy[] = [];
  /** The stamps of the entries that must be accepted by the end of the history. */
  requiredStamps = new Set<string>();
  /** The stamps of the entries that were pending after a revocation of the write lease, or held initial values. */
  readonly discardableStamps = new Set<string>();
  /** For a clone, the stamps of its source's changes that it contains ahead of its cursors. */
  ahead: ReadonlySet<string> = new Set();
  /**
   * For a clone, its source's cursors when the copy was released, by shard. The streams must contain those messages.
   */
  aheadTo = new Map<number, Position>();
  /** True while the node is disconnected from the network. */
  isOffline = false;
  /** True if Marmot or the application has committed since the last check. */
  changed = false;
  wasRolledBack = false;
  wasResynced = false;
  /** Aborts the clones of this file that are in progress. */
  cloneAbort = new AbortController();
  /** True during an application write that is interleaved with Marmot's statements. */
  private isInterleaving = false;
  private installed = false;
  readonly network: NetworkFaults;
  readonly heldPublishes: (() => void)[] = [];
  readonly speed: Speed;
  private localChanges = 0;
  /** The reference model for tables that migrate, if the history has any. */
  readonly migrationModel: MigrationModel | undefined;
  /** A rebuilt table whose capture triggers have not yet been recreated. */
  rebuilt: string | undefined;
  /** True if the node runs on a plain copy of another node's file. It must fail to start. */
  isDuplicate = false;
  /** The error to inject into an upcoming statement. */
  fault: StatementFault | undefined;

  constructor(readonly world: World, readonly name: string, readonly path: string) {
    const { random, scenario } = world;
    this.file = new NodeFile({
      path,
      wal: scenario.wal,
      tables: scenario.tables,
      shards: world.shards,
      model: world.model,
      pragmas: scenario.pragmas,
      hasMigrations: scenario.migrations !== undefined,
      stamp: () => world.stamp(),
    });
    const { migrations } = scenario;
    if (migrations !== undefined) this.migrationModel = new MigrationModel(migrations, world.model, world.entries);
    this.application = new Application(this);
    // With a replicated schema, the first start queries the registry and fails if the request is lost.
    const reliable = scenario.replicatesSchema && !world.hasStarted ? { lost: 0, answerLost: 0 } : {};
    // A clone may finish after all faults have ended.
    this.network = { ...scenario.network, ...world.isEnding ? NO_FAULTS : reliable };
    this.speed = { statement: random.pick(scenario.speeds) };
    mkdirSync(`${path}-marmot`, { recursive: true });
  }

  /** The number of the history's schema changes that this node has. */
  get changes(): number {
    const { replicatesSchema, migrations } = this.world.scenario;
    return replicatesSchema && migrations !== undefined
      ? this.file.cachePerSchema(this.countChanges)
      : this.localChanges;
  }

  set changes(changes: number) {
    this.localChanges = changes;
  }

  private readonly countChanges = (file: NodeFile) => countSchemaChanges(file, this.world.scenario.migrations!);

  /** True once Marmot has installed its tables and triggers. */
  get isInstalled(): boolean {
    return this.installed ||= this.file.has("__marmot__cursors");
  }

  get reachesBroker(): boolean {
    return !this.isOffline && this.world.broker.up;
  }

  get settings() {
    // Without a policy in the registry, the nodes store the one from `getInitialMergePolicy`.
    return { shards: this.world.shards, merge: "row", usesLease: this.world.scenario.hasLeases } as const;
  }

  get heldLock(): unknown {
    return this.application.heldLock;
  }

  getInitialMergePolicy() {
    const { scenario } = this.world;
    return scenario.merging === "row" ? undefined : buildPolicy(scenario, "column");
  }

  beforeRewind(): void {
    if (!this.application.isHoldingLock) this.world.recordDiscardable(this);
  }

  observeJob(job: Job): JobObserver {
    return new JobObserver(this, job);
  }

  fetchPeerCopy(to: string): Promise<void> {
    return clonePeer(this, to);
  }

  start(): void {
    const { random, scenario, counters } = this.world;
    counters.add("starts");
    this.process = new SimulatedProcess({
      node: this,
      network: this.network,
      speed: this.speed,
      maxPayload: scenario.maxPayload,
      frameBytes: random.pick(scenario.frameBytes),
    });
  }

  /** The running process, if any. */
  get alive(): SimulatedProcess | undefined {
    if (this.process?.dead) this.process = undefined;
    return this.process;
  }

  /** Disconnects the node from the network, or reconnects it. */
  setOffline(isOffline: boolean): void {
    if (this.isOffline === isOffline) return;
    this.isOffline = isOffline;
    const link = this.alive?.link;
    if (isOffline) link?.partition();
    else link?.endPartition();
  }

  kill(): void {
    if (this.alive === undefined) return;
    this.world.counters.add("kills");
    this.process!.kill();
    this.process = undefined;
  }

  /**
   * Runs before each of Marmot's statements. It may interleave an application write, or inject a lock error or a full
   * disk.
   */
  beforeStatement(sql: string, executes: boolean): void {
    if (this.isInterleaving || this.world.isEnding || !this.world.hasStarted) return;
    const { random, scenario, counters } = this.world;
    // Do not write during Marmot's poll for commits, or each write would cause another poll indefinitely.
    const mayWrite = executes && sql !== "PRAGMA main.data_version" && this.world.interleavedWritesLeft > 0;
    if (mayWrite && random.next() < scenario.interleaved) {
      this.world.interleavedWritesLeft--;
      this.isInterleaving = true;
      try {
        const migrates = scenario.migrations !== undefined && random.below(4) === 0 && this.installed;
        const sql = migrates ? scenario.schemaChanges[this.changes] : undefined;
        if (sql === undefined) this.application.write();
        else this.application.changeSchema(sql);
      } finally {
        this.isInterleaving = false;
      }
    }
    const fault = this.fault;
    if (fault === undefined || !matchesFault(fault, sql, executes) || fault.after-- > 0) return;
    this.fault = undefined;
    counters.add(fault.message.includes("full") ? "disks full" : "lock errors");
    throw new Error(fault.message);
  }

  marmotCommitted(): void {
    this.changed = true;
    this.alive?.fileChanged(true);
  }

  /** Generates a stamp on Marmot's connection. Only a migration's job or an insert into a change log may need one (I5). */
  marmotStamp(sql: string, isJob: boolean): bigint {
    const stamp = this.world.stamp();
    if (isJob || sql.startsWith(`INSERT INTO "__marmot__`)) this.world.entries.expect(String(stamp));
    else this.world.reportViolation(new Violation(`I5: ${this.name} captured Marmot's own write: ${sql}`));
    return stamp;
  }

  recordLog(level: string, message: string, fields: LogFields): void {
    this.world.trace(
      this.name,
      () => `${level} ${message} ${JSON.stringify(fields, (_, v) => typeof v === "bigint" ? `${v}` : v)}`,
    );
    if (message === "applied schema change from another node") {
      this.world.counters.add("schema changes replicated");
    }
    if (level === "error" && fields.problem === "other") {
      this.world.reportViolation(new Violation(`${this.name} ${message}: ${fields.reason} ${fields.stack}`));
    }
  }

  close(): void {
    this.process?.kill();
    this.file.close();
  }
}

/**
 * Returns true if the fault applies to the statement. A lock error can affect anything but the end of a transaction and
 * the preparation of a PRAGMA.
 */
function matchesFault({ kind }: StatementFault, sql: string, executes: boolean): boolean {
  if (kind === "commit") return sql === "COMMIT" && executes;
  if (kind === "create") return executes && sql.startsWith("CREATE");
  if (kind === "write") return executes && /^(INSERT|UPDATE|DELETE|CREATE)/.test(sql);
  return sql !== "ROLLBACK" && sql !== "COMMIT" && (executes || !sql.startsWith("PRAGMA"));
}
