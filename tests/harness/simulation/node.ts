/** Simulates a node: its database file, its application and, while one is running, its Marmot process. */
import { mkdirSync } from "node:fs";
import type { LogFields } from "../../../src/core/runtime_interface.ts";
import type { StatementFault } from "./application.ts";
import { Application } from "./application.ts";
import { ChangingLaw } from "./migration_oracle.ts";
import type { Position } from "./cluster_broker.ts";
import { NodeFile } from "./file.ts";
import { CALM, type Weather } from "./link.ts";
import { changesOf } from "./operator.ts";
import { SimulatedProcess, type Speed } from "./process.ts";
import { Violation } from "./violation.ts";
import type { World } from "./world.ts";

export interface Copy {
  readonly path: string;
  readonly ahead: ReadonlySet<string>;
  readonly changes: number;
  readonly rebuilt: string | undefined;
}

export class SimulatedNode {
  readonly file: NodeFile;
  readonly application: Application;
  process: SimulatedProcess | undefined;
  id = "";
  readonly copies: Copy[] = [];
  /** The stamps of the entries that must be accepted by the end of the history. */
  must = new Set<string>();
  /** For a clone, the stamps of its source's changes that it contains ahead of its cursors. */
  ahead: ReadonlySet<string> = new Set();
  /**
   * For a clone, its source's cursors when the copy was released, by shard. The streams must contain those messages.
   */
  aheadTo = new Map<number, Position>();
  /** True while the node is disconnected from the network. */
  away = false;
  /** True if Marmot or the application has committed since the last check. */
  changed = false;
  wentBack = false;
  /** Aborts the clones of this file that are in progress. */
  endClones = new AbortController();
  /** True during an application write that is interleaved with Marmot's statements. */
  private inside = false;
  private installed = false;
  readonly weather: Weather;
  readonly held: (() => void)[] = [];
  readonly speed: Speed;
  private made = 0;
  /** The reference model for tables that migrate, if the history has any. */
  readonly changing: ChangingLaw | undefined;
  /** A rebuilt table whose capture triggers have not yet been recreated. */
  rebuilt: string | undefined;
  /** True if the node runs on a plain copy of another node's file. It must fail to start. */
  isTwin = false;
  /** The error to inject into an upcoming statement. */
  fault: StatementFault | undefined;

  constructor(readonly world: World, readonly name: string, readonly path: string) {
    const { random, setting } = world;
    this.file = new NodeFile({
      path,
      wal: setting.wal,
      tables: setting.tables,
      shards: world.shards,
      law: world.law,
      pragmas: setting.pragmas,
      changing: setting.migrations !== undefined,
      stamp: () => world.stamp(),
    });
    const { migrations } = setting;
    if (migrations !== undefined) this.changing = new ChangingLaw(migrations, world.law, world.entries);
    this.application = new Application(this);
    // With a replicated schema, the first start queries the registry and fails if the request is lost.
    const calm = setting.travels && !world.begun ? { lost: 0, answerLost: 0 } : {};
    // A clone may finish after all faults have ended.
    this.weather = { ...setting.weather, ...world.ending ? CALM : calm };
    this.speed = { statement: random.pick(setting.speeds) };
    mkdirSync(`${path}-marmot`, { recursive: true });
  }

  /** The number of the history's schema changes that this node has. */
  get changes(): number {
    return this.world.setting.travels ? this.file.ofSchema(this.countChanges) : this.made;
  }

  set changes(changes: number) {
    this.made = changes;
  }

  private readonly countChanges = (file: NodeFile) => changesOf(file, this.world.setting.migrations!);

  /** True once Marmot has installed its tables and triggers. */
  get isInstalled(): boolean {
    return this.installed ||= this.file.has("__marmot__cursors");
  }

  get reachesBroker(): boolean {
    return !this.away && this.world.broker.up;
  }

  start(): void {
    const { random, setting, counters } = this.world;
    counters.add("starts");
    this.process = new SimulatedProcess({
      node: this,
      weather: this.weather,
      speed: this.speed,
      maxPayload: setting.maxPayload,
      frameBytes: random.pick(setting.frameBytes),
    });
  }

  /** The running process, if any. */
  get alive(): SimulatedProcess | undefined {
    if (this.process?.dead) this.process = undefined;
    return this.process;
  }

  /** Disconnects the node from the network, or reconnects it. */
  setAway(away: boolean): void {
    if (this.away === away) return;
    this.away = away;
    const link = this.alive?.link;
    if (away) link?.break();
    else link?.mend();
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
    if (this.inside || this.world.ending || !this.world.begun) return;
    const { random, setting, counters } = this.world;
    // Do not write during Marmot's poll for commits, or each write would cause another poll indefinitely.
    const mayWrite = executes && sql !== "PRAGMA main.data_version" && this.world.between > 0;
    if (mayWrite && random.next() < setting.interleaved) {
      this.world.between--;
      this.inside = true;
      try {
        const migrates = setting.migrations !== undefined && random.below(4) === 0 && this.installed;
        const sql = migrates ? setting.later[this.changes] : undefined;
        if (sql === undefined) this.application.write();
        else this.application.change(sql);
      } finally {
        this.inside = false;
      }
    }
    const trouble = this.fault;
    if (trouble === undefined || !hits(trouble, sql, executes) || trouble.after-- > 0) return;
    this.fault = undefined;
    counters.add(trouble.message.includes("full") ? "disks full" : "lock errors");
    throw new Error(trouble.message);
  }

  marmotCommitted(): void {
    this.changed = true;
    this.alive?.fileChanged(true);
  }

  /** Generates a stamp on Marmot's connection. Only a direct insert into a change log may need one (I5). */
  marmotStamp(sql: string): bigint {
    const stamp = this.world.stamp();
    if (sql.startsWith(`INSERT INTO "__marmot__`)) this.world.entries.expect(String(stamp));
    else this.world.violated(new Violation(`I5: ${this.name} captured Marmot's own write: ${sql}`));
    return stamp;
  }

  said(level: string, message: string, fields: LogFields): void {
    this.world.trace(
      this.name,
      () => `${level} ${message} ${JSON.stringify(fields, (_, v) => typeof v === "bigint" ? `${v}` : v)}`,
    );
    if (message === "applied schema change from another node") {
      this.world.counters.add("schema changes replicated");
    }
    if (level === "error" && fields.problem === "other") {
      this.world.violated(new Violation(`${this.name} ${message}: ${fields.reason} ${fields.stack}`));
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
function hits({ kind }: StatementFault, sql: string, executes: boolean): boolean {
  if (kind === "commit") return sql === "COMMIT" && executes;
  if (kind === "create") return executes && sql.startsWith("CREATE");
  if (kind === "write") return executes && /^(INSERT|UPDATE|DELETE|CREATE)/.test(sql);
  return sql !== "ROLLBACK" && sql !== "COMMIT" && (executes || !sql.startsWith("PRAGMA"));
}
