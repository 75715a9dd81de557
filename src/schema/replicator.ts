/**
 * Replicates schema changes through the registry. When a local migration ends, the node proposes its schema as the next
 * cluster schema. When the registry has a newer version, the node applies it. See docs/internals/schema.md.
 */
import type { Registry } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { BrokerUnreachableError, errorMessage } from "../core/errors.ts";
import type { Cause, Problems } from "../core/problems.ts";
import type { Openings, Runtime } from "../core/runtime_interface.ts";
import { supportsWatch } from "../core/registry_client.ts";
import { BusyError, ReplacedError, sqliteProblem, transaction } from "../sqlite/driver/connection.ts";
import { learn, missed, readFormerly } from "../sqlite/metadata/schema_history_sync.ts";
import type { SchemaChange } from "../sqlite/install/install.ts";
import type { Installed } from "../sqlite/install/installed_state.ts";
import { changeLedger, readLedgers } from "../sqlite/ddl/migration_tables.ts";
import { fillsByName, fillsOf, namesOf, readNames, writeNames } from "../sqlite/ddl/stable_ids.ts";
import { meaningsOf, readObjects } from "../sqlite/ddl/schema_objects.ts";
import { changeSchema } from "../sqlite/ddl/migration_planner.ts";
import { readUserVersion, writeUserVersion } from "../sqlite/ddl/user_version.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";
import { hex } from "../wire/bytes.ts";
import {
  type AgreedSchema,
  NOTHING_AGREED,
  readTaken,
  SCHEMA_KEY,
  SCHEMA_MODE_KEY,
  writeTaken,
} from "./cluster_schema.ts";
import { ancestorOf } from "./common_ancestor.ts";
import { follow, keptTables, LEDGERS, type LocalSchema, type NextSchema, proposal, unagreed } from "./reconcile.ts";

/** A migration has many steps. It is proposed after this long without a further step. */
const QUIET_MS = 1_000;
/**
 * Maximum time to hold back rows for a schema change. After it, a local change is proposed even if the migration
 * continues. Rows that arrived before their schema would be parked and reported as a problem.
 */
const HELD_MS = 10_000;
/**
 * A framework reads its migration history and then runs the missing migrations, which fails if they arrive from another
 * node in between. With a history table, remote changes therefore wait until no process has opened the database or
 * changed its schema for this long.
 */
const MIGRATING_MS = 5_000;
/** Limits the delay caused by opens, because some applications open the database for every request. */
const OPENED_LIMIT_MS = 10_000;
/** Limits the delay caused by local schema changes, because some schemas change continuously. */
const MIGRATING_LIMIT_MS = 60_000;
/** For this long after a schema arrives, a lower version is treated as a delayed registry response and ignored. */
const LATE_MS = 10_000;
/** Migration history tables have no triggers, so they are polled at this interval while the application writes. */
const LEDGERS_MS = 1_000;
/** The registry is polled as well as watched, because a notification can be lost. */
const ASK_MS = 30_000;
/** The delay before retrying a failed change. It doubles after each failure, up to the maximum. */
const RETRY_MS = 1_000;
const RETRY_LIMIT_MS = 60_000;
/** The delay before rechecking a schema that is being changed. */
const CHANGING_MS = 100;
const ID_BYTES = 6;

const DROPPED = {
  says: "table was dropped on another node; keeping it on this node",
  level: "warn",
  warnsOnly: true,
} as const;
const KEPT = "it may have newer rows; run `marmot schema --drop TABLE` to drop it on all nodes";
const ONCE = "a process opened the database recently; if a migration was in progress and fails, run it again. " +
  "Use `marmot run --once -- COMMAND` to run migrations on one node while the others wait";
const DECIDE = "Fix the schema on this node, or run `marmot schema --decide` on the node that has the correct schema";

export interface TravelOptions {
  readonly db: Database;
  readonly runtime: Pick<Runtime, "clock" | "log" | "random" | "openings">;
  readonly problems: Problems;
  readonly installed: () => Installed;
  /**
   * Makes a schema change and updates the triggers in one transaction.
   * @throws BusyError or a SQLite error
   */
  readonly install: (change: SchemaChange) => void;
  /**
   * Runs `action`, which makes one transaction.
   * @throws BusyError if the application has a transaction open
   */
  readonly between: (action: () => void) => void;
  readonly wake: () => void;
  readonly signal: AbortSignal;
}

/** Keeps the local schema and the cluster schema in sync. The replication loop drives it by calling `step`. */
export class TravellingSchema {
  /** True if the cluster's schema mode is "replicated". False until the registry has been read. */
  isReplicated = false;
  /** The current cluster schema. Undefined until the registry has been read. */
  private agreed: AgreedSchema | undefined;
  /** The cluster schema that this node last applied. */
  private base: AgreedSchema = NOTHING_AGREED;
  /** The highest version ever applied. Proposals continue from it if the registry is lost. */
  private highest = 0;
  private here: LocalSchema | undefined;
  /** The local differences from `base`. */
  private own: readonly string[] = [];
  private ownSince = -Infinity;
  /** The normalized local schema, used to detect changes made by the application. */
  private meaning = "";
  /** The `PRAGMA schema_version` at which `local` was read. */
  private version = -1;
  private changedAt = -Infinity;
  /** The time of the first change in the current series of local schema changes. */
  private migratingSince = -Infinity;
  private arrivedAt = -Infinity;
  private ledgersAfter = -Infinity;
  /** True once the past tables and columns listed in `base` have been added to the local schema history. */
  private hasLearned = false;
  /** True if the application has written since the migration history was last read. */
  private isWritten = false;
  private retryAfter = -Infinity;
  private retryMs = RETRY_MS;
  private isProposing = false;
  /** The last proposal, as JSON. */
  private told = "";
  private registry: Registry | undefined;
  private askAfter = Infinity;
  private readonly failing: Cause;
  /**
   * Undefined if the platform cannot report opens. The database is then assumed to be opened whenever a schema arrives.
   */
  private openings: Openings | undefined;
  private openedAt = -Infinity;
  /** True if the local schema already matches the cluster schema. Undefined until they have been compared. */
  private isMade: boolean | undefined;

  constructor(private readonly options: TravelOptions) {
    this.failing = options.problems.cause({
      subject: "node",
      says: "local schema differs from the cluster schema",
      warnsOnly: true,
    });
  }

  /**
   * Starts watching the registry. A resyncing node must also call this, because it needs the same schema as its peers.
   */
  connect(registry: Registry): void {
    if (!supportsWatch(registry) || this.registry === registry) return;
    this.registry = registry;
    for (const key of [SCHEMA_KEY, SCHEMA_MODE_KEY]) {
      const end = key.watch(registry, () => this.askNow());
      this.options.signal.addEventListener("abort", end, { once: true });
    }
    this.askNow();
  }

  private askNow(): void {
    this.askAfter = -Infinity;
    this.options.wake();
  }

  /** Returns true if publishing should wait until a local schema change has been sent to the cluster. */
  holdsRows(now: number): boolean {
    const isOwn = this.own.some((name) => name !== LEDGERS);
    return this.isReplicated && isOwn && now < this.ownSince + HELD_MS && this.failing.reason === undefined;
  }

  /**
   * Returns how long to delay applying remote rows, in milliseconds. They wait while a schema that they may need is
   * being applied, and during a local migration, because frameworks check for rows before inserting them.
   */
  holdsArrivals(now: number): number {
    if (!this.isReplicated || this.failing.reason !== undefined) return 0;
    const until = Math.max(this.isBehind ? this.arrivedAt + HELD_MS : -Infinity, this.migratingUntil(now));
    return Math.max(0, until - now);
  }

  /**
   * Applies or proposes a schema change if one is due.
   * @returns the time until the next step is needed, in milliseconds
   * @throws transient errors, such as a locked database or a full disk
   */
  step(now: number, isWritten: boolean): number {
    if (now >= this.askAfter) this.ask(now);
    if (!this.isReplicated || this.agreed === undefined) return this.registry === undefined ? Infinity : ASK_MS;
    this.isWritten ||= isWritten;
    if (!this.look(now)) return CHANGING_MS;
    if (!this.hasLearned) this.learn();
    const pause = this.isWritten ? this.ledgersAfter - now : ASK_MS;
    const quiet = Math.min(this.changedAt + QUIET_MS, this.ownSince + HELD_MS);
    const due = Math.max(this.retryAfter, this.own.length > 0 ? quiet : -Infinity, this.migratedAt(now));
    if (now < due) return Math.min(pause, due - now);
    if (this.isBehind) return this.take(now);
    if (this.own.length > 0) this.propose(now);
    else this.failing.over();
    return pause;
  }

  /** Returns the time at which the local migration counts as finished, if it makes no further changes. */
  private migratingUntil(now: number): number {
    if (now >= this.changedAt + MIGRATING_MS || !this.hasLedger) return -Infinity;
    return Math.min(this.changedAt + MIGRATING_MS, this.migratingSince + MIGRATING_LIMIT_MS);
  }

  private get hasLedger(): boolean {
    return this.hasNewUserVersion || Object.keys({ ...this.agreed?.ledgers, ...this.here?.ledgers }).length > 0;
  }

  /** True if the cluster has a `user_version` that this node has not merged. Applications use it as a migration history. */
  private get hasNewUserVersion(): boolean {
    const remote = this.agreed?.userVersion;
    return remote !== undefined && remote !== (this.base.userVersion ?? 0);
  }

  private get isBehind(): boolean {
    return this.agreed !== undefined && (this.agreed.version !== this.base.version || this.hasNewUserVersion);
  }

  /** Returns the earliest time at which remote changes can be applied without disrupting a local migration. */
  private migratedAt(now: number): number {
    const { agreed, here, arrivedAt, openings, changedAt } = this;
    if (openings?.any()) this.openedAt = now;
    if (!this.isBehind) return -Infinity;
    this.isMade ??= unagreed(here!, agreed!).length === 0;
    if (this.isMade) return -Infinity;
    const openedAt = openings === undefined ? arrivedAt : this.openedAt;
    const opened = Math.min(openedAt + MIGRATING_MS, arrivedAt + OPENED_LIMIT_MS);
    // Some frameworks have no history table. They compare their models with the tables just after opening the database.
    if (!this.hasLedger) return openings?.areLeft() === true ? opened : -Infinity;
    return Math.max(
      opened,
      Math.min(changedAt + MIGRATING_MS, arrivedAt + MIGRATING_LIMIT_MS),
    );
  }

  private ask(now: number): void {
    this.askAfter = now + ASK_MS;
    const { registry, options: { runtime: { clock, log }, wake } } = this;
    Promise.all([SCHEMA_MODE_KEY.get(registry!), SCHEMA_KEY.get(registry!)]).then(([mode, agreed]) => {
      this.isReplicated = mode === "replicated";
      if (this.isReplicated) this.watchOpenings(clock.now());
      this.heard(agreed, clock.now());
      wake();
    }).catch((error) => log.debug("failed to read the cluster schema; will retry", { error: String(error) }));
  }

  private watchOpenings(now: number): void {
    const { db, runtime, signal } = this.options;
    if (this.openings !== undefined || signal.aborted) return;
    this.openings = runtime.openings?.(db.path);
    // Earlier opens were not observed, so assume that one just happened.
    this.openedAt = now;
    signal.addEventListener("abort", () => this.openings?.close(), { once: true });
  }

  private heard(agreed: AgreedSchema, now: number): void {
    const known = this.agreed?.version;
    if (agreed.version === known || (agreed.version < (known ?? 0) && now < this.arrivedAt + LATE_MS)) return;
    this.agreed = agreed;
    this.isMade = undefined;
    this.arrivedAt = now;
    [this.retryAfter, this.retryMs] = [-Infinity, RETRY_MS];
  }

  /**
   * Rereads the local schema if it may have changed.
   * @returns false if triggers are not yet installed for the current schema, in which case renames are still unknown
   */
  private look(now: number): boolean {
    const { db, problems, runtime: { random }, installed } = this.options;
    const { version, captured } = installed();
    const isOther = this.version !== version;
    if (schemaVersion(db) !== version) return false;
    // Checked after every write, so that the rows of a data migration are not published before its version.
    const userVersion = isOther || this.isWritten ? readUserVersion(db) : this.here!.userVersion;
    const isSame = !isOther && userVersion === this.here!.userVersion;
    if (isSame && !(this.isWritten && now >= this.ledgersAfter)) return true;
    if (isOther) [this.base, this.hasLearned] = [readTaken(db), false];
    this.highest = Math.max(this.highest, this.base.version);
    [this.ledgersAfter, this.isWritten] = [now + LEDGERS_MS, false];
    const objects = isOther ? readObjects(db) : this.here!.objects;
    const newId = () => hex(random.bytes(ID_BYTES));
    const names = isOther ? namesOf(objects, readNames(db), newId) : this.here!.names;
    const tables = objects.filter(({ type }) => type === "table").map(({ name }) => name);
    const ledgers = readLedgers(db, tables, (table) => captured.has(fold(table)));
    if (schemaVersion(db) !== version) return false;
    if (isSame && JSON.stringify(ledgers) === JSON.stringify(this.here!.ledgers)) return true;
    this.here = { objects, names, ledgers, userVersion };
    this.isMade = undefined;
    this.version = version;
    problems.tablesAre(DROPPED, keptTables(this.here, this.base).map(({ name }) => ({ table: name, reason: KEPT })));
    const own = unagreed(this.here, this.base);
    if (this.own.length === 0) this.ownSince = now;
    this.own = own;
    const meaning = JSON.stringify([[...meaningsOf(objects)], ledgers, userVersion]);
    if (this.meaning !== "" && this.meaning !== meaning) {
      if (now >= this.changedAt + MIGRATING_MS) this.migratingSince = now;
      this.changedAt = now;
      [this.retryAfter, this.retryMs] = [-Infinity, RETRY_MS];
    }
    this.meaning = meaning;
    return true;
  }

  /** Applies the cluster schema locally. Returns the time until the next step is needed, in milliseconds. */
  private take(now: number): number {
    const { agreed, options: { db, runtime: { clock, log } } } = this;
    // This node's own proposal is the base for its later changes. A lower version means that the registry was lost, so
    // merge against an empty base, which drops nothing.
    const isOwn = JSON.stringify(agreed) === this.told;
    const known = isOwn ? agreed! : agreed!.version < this.base.version ? NOTHING_AGREED : this.base;
    try {
      const isFirst = this.base.version === 0 && !isOwn;
      const { here, base } = isFirst
        ? ancestorOf(this.here!, agreed!, readFormerly(db))
        : { here: this.here!, base: known };
      const next = follow(here, base, agreed!);
      this.make(next, agreed!);
      if (next.statements.length > 0 || next.userVersion !== here.userVersion) {
        // Do not mistake this change for a migration by the application.
        this.meaning = "";
        const hint = this.hasLedger && clock.now() < this.openedAt + MIGRATING_MS ? { hint: ONCE } : {};
        log.info("applied schema change from another node", { version: agreed!.version, ...hint });
      }
    } catch (error) {
      if (error instanceof ReplacedError || sqliteProblem(error) !== "other") throw error;
      this.refused(error, now);
      return this.retryMs;
    }
    this.failing.over();
    return 0;
  }

  private make({ statements, rebuilt, names, ledgers, userVersion }: NextSchema, agreed: AgreedSchema): void {
    const { db, install, installed } = this.options;
    const { version } = installed();
    this.version = -1;
    const write = () => {
      if (readUserVersion(db) !== this.here!.userVersion) throw new BusyError("the schema is changing");
      if (userVersion !== this.here!.userVersion) writeUserVersion(db, userVersion);
      for (const change of ledgers) changeLedger(db, change);
      writeTaken(db, agreed);
      writeNames(db, names);
    };
    if (statements.length === 0) return this.whileNobodyMigrates(() => transaction(db, "IMMEDIATE", write));
    const make = () => {
      if (schemaVersion(db) !== version) throw new BusyError("the schema is changing");
      changeSchema(db, statements);
      write();
    };
    this.whileNobodyMigrates(() => install({ make, rebuilt }));
  }

  /**
   * Runs `action`, which makes one transaction, and checks for a local migration just before the commit. A table
   * rebuild can take long, and a framework that read its history during the rebuild would repeat the migration.
   * @throws BusyError if the application may be about to migrate. The transaction is rolled back.
   */
  private whileNobodyMigrates(action: () => void): void {
    const { db, between, runtime: { clock } } = this.options;
    between(() => {
      const before = db.beforeCommit;
      db.beforeCommit = () => {
        before?.();
        const now = clock.now();
        if (now < this.migratedAt(now)) throw new BusyError("the application may be about to migrate");
      };
      try {
        action();
      } finally {
        db.beforeCommit = before;
      }
    });
  }

  /** Imports the cluster's past tables and columns, because stream messages may still refer to them. */
  private learn(): void {
    const { base, options: { db, between, install } } = this;
    const missing = missed(db, base.formerly, fillsByName(this.here!.names, base.fills));
    if (missing !== undefined) between(() => install({ make: () => learn(db, missing), rebuilt: new Map() }));
    this.hasLearned = true;
  }

  private propose(now: number): void {
    if (this.isProposing) return;
    const { options: { db, between, runtime: { clock, log }, wake }, agreed, registry } = this;
    // Store the stable IDs first, so that a later rename keeps the ID that other nodes know.
    const keep = () => {
      if (schemaVersion(db) !== this.version) throw new BusyError("the schema is changing");
      writeNames(db, this.here!.names);
    };
    between(() => transaction(db, "IMMEDIATE", keep));
    const known = new Set(Object.values(agreed!.names).flatMap(({ columns }) => Object.values(columns)));
    const fills = fillsOf(db, this.here!.names, (id) => !known.has(id));
    const proposed = proposal(this.here!, agreed!, { fills, formerly: readFormerly(db) });
    const next = { ...proposed, version: Math.max(agreed!.version, this.highest) + 1 };
    const told = this.told = JSON.stringify(next);
    this.isProposing = true;
    SCHEMA_KEY.update(registry!, ({ version }) => version === agreed!.version ? next : undefined).then((stored) => {
      const isAccepted = JSON.stringify(stored) === told;
      this.heard(stored, clock.now());
      if (isAccepted) log.info("published schema change to the cluster", { version: next.version });
    }).catch((error) => {
      if (error instanceof BrokerUnreachableError) this.retryAfter = now + RETRY_MS;
      else this.refused(error, now);
    }).finally(() => {
      this.isProposing = false;
      wake();
    });
  }

  private refused(error: unknown, now: number): void {
    // Some runtimes append the whole SQL statement to the message.
    const reason = (errorMessage(error)).replace(/ in [A-Z].* at offset \d+$/s, "");
    this.failing.met(`${reason}. ${DECIDE}`);
    this.retryAfter = now + this.retryMs;
    this.retryMs = Math.min(RETRY_LIMIT_MS, 2 * this.retryMs);
  }
}
