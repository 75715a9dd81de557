/**
 * Lets changes of the schema travel. The registry has the schema that the cluster agreed on last. A node that has changed its
 * own proposes that as the next one, once it is quiet; a node that finds a newer one makes it here.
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

/** A migration takes many steps, and tells of them when it is over: after so long without another one, ms */
const QUIET_MS = 1_000;
/**
 * … or all the same after so long, ms. Until then rows wait that were written under it; if they came first, other nodes would
 * keep them waiting, and say so
 */
const HELD_MS = 10_000;
/**
 * A framework reads which migrations have run, and then makes those that are missing. If they came from another node in
 * between, it would fail. So where there is a ledger, changes of others wait until nobody has opened the database for so
 * long, or changed its schema, ms
 */
const MIGRATING_MS = 5_000;
/** … or all the same after so long, ms: some applications open it for each request, and some schemas change all the time */
const OPENED_LIMIT_MS = 10_000;
const MIGRATING_LIMIT_MS = 60_000;
/** An answer of the registry may be so late that a newer schema was heard of before it, ms */
const LATE_MS = 10_000;
/** Ledgers have no triggers: they are looked at this often while somebody writes, ms */
const LEDGERS_MS = 1_000;
/** The registry is asked again this often: a message that tells of a change may be lost, ms */
const ASK_MS = 30_000;
/** What was refused is tried again after this, ms, and each time twice as long, up to the limit */
const RETRY_MS = 1_000;
const RETRY_LIMIT_MS = 60_000;
/** A schema that is just being changed is looked at again after this, ms */
const CHANGING_MS = 100;
const ID_BYTES = 6;

const DROPPED = { says: "table was dropped on another node, and stays here", level: "warn", warnsOnly: true } as const;
const KEPT = "it may have newer rows: `marmot schema --drop TABLE` drops it on all nodes";
const ONCE =
  "somebody has just opened the database: a migration that had begun by then may fail, and does not when it is " +
  "run again. `marmot run --once -- COMMAND` runs one on a single node, and lets the others wait";
const DECIDE = "Change that here, or run `marmot schema --decide` on the node whose schema is right";

export interface TravelOptions {
  readonly db: Database;
  readonly runtime: Pick<Runtime, "clock" | "log" | "random" | "openings">;
  readonly problems: Problems;
  readonly installed: () => Installed;
  /** Puts triggers right after a change, in its transaction. @throws BusyError, and what SQLite throws */
  readonly install: (change: SchemaChange) => void;
  /** Runs what makes one transaction. @throws BusyError while the application is inside of another one */
  readonly between: (action: () => void) => void;
  readonly wake: () => void;
  readonly signal: AbortSignal;
}

export class TravellingSchema {
  /** as the registry says; false before it was asked */
  isReplicated = false;
  /** by the registry; undefined before it was asked */
  private agreed: AgreedSchema | undefined;
  /** what this node has taken up of it */
  private base: AgreedSchema = NOTHING_AGREED;
  /** the highest number of an agreement that it ever took up: one that lost its registry goes on behind it */
  private highest = 0;
  private here: LocalSchema | undefined;
  /** what it has that is not in `base`, and since when */
  private own: readonly string[] = [];
  private ownSince = -Infinity;
  private meaning = "";
  private version = -1;
  private changedAt = -Infinity;
  /** the first change of those that have followed each other since */
  private migratingSince = -Infinity;
  private arrivedAt = -Infinity;
  private ledgersAfter = -Infinity;
  /** it knows what came and went before `base` */
  private hasLearned = false;
  /** somebody has written since ledgers were looked at */
  private isWritten = false;
  private retryAfter = -Infinity;
  private retryMs = RETRY_MS;
  private isProposing = false;
  /** what it proposed last, as JSON */
  private told = "";
  private registry: Registry | undefined;
  private askAfter = Infinity;
  private readonly failing: Cause;
  /** undefined where nobody can tell: then somebody may have opened the database when the schema arrived */
  private openings: Openings | undefined;
  private openedAt = -Infinity;
  /** has it all that the cluster has agreed on? undefined before somebody has looked */
  private isMade: boolean | undefined;

  constructor(private readonly options: TravelOptions) {
    this.failing = options.problems.cause({
      subject: "node",
      says: "the schema differs from the cluster's",
      warnsOnly: true,
    });
  }

  /** The registry is there from now on, also for a node that heals: it needs the schema of the others. */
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

  /** Are rows to wait that were written under a schema which the others are just told of? */
  holdsRows(now: number): boolean {
    const isOwn = this.own.some((name) => name !== LEDGERS);
    return this.isReplicated && isOwn && now < this.ownSince + HELD_MS && this.failing.reason === undefined;
  }

  /**
   * How long rows of other nodes are to wait, ms: a schema that they may need is on its way into the database, or a framework
   * migrates here, which looks for what is there before it adds what is missing.
   */
  holdsArrivals(now: number): number {
    if (!this.isReplicated || this.failing.reason !== undefined) return 0;
    const until = Math.max(this.isBehind ? this.arrivedAt + HELD_MS : -Infinity, this.migratingUntil(now));
    return Math.max(0, until - now);
  }

  /**
   * Goes on.
   * @returns how long there is nothing to do, ms
   * @throws what passes by itself: a lock, a full disk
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

  /** When a migration of this node's application will be over, if nothing more comes of it. */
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

  /** When migrations of others may come: whoever begins to migrate here now would not know of them. */
  private migratedAt(now: number): number {
    const { agreed, here, arrivedAt, openings, changedAt } = this;
    if (openings?.any()) this.openedAt = now;
    if (!this.isBehind) return -Infinity;
    this.isMade ??= unagreed(here!, agreed!).length === 0;
    if (this.isMade) return -Infinity;
    const openedAt = openings === undefined ? arrivedAt : this.openedAt;
    const opened = Math.min(openedAt + MIGRATING_MS, arrivedAt + OPENED_LIMIT_MS);
    // some frameworks have no ledger, and compare their models with the tables as soon as they have opened the database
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
    }).catch((error) => log.debug("the schema of the cluster is not known for now", { error: String(error) }));
  }

  private watchOpenings(now: number): void {
    const { db, runtime, signal } = this.options;
    if (this.openings !== undefined || signal.aborted) return;
    this.openings = runtime.openings?.(db.path);
    // who came before is not known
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

  /** Reads what the database has. @returns false while it has not been taken up: what was renamed is not known then */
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

  /** Makes here what the cluster has agreed on. */
  private take(now: number): number {
    const { agreed, options: { db, runtime: { clock, log } } } = this;
    // what this node has told itself is where it has gone on from; a registry that has lost its store takes nothing away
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
        // it was no migration of the application
        this.meaning = "";
        const hint = this.hasLedger && clock.now() < this.openedAt + MIGRATING_MS ? { hint: ONCE } : {};
        log.info("the schema was changed as on another node", { version: agreed!.version, ...hint });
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
   * Runs what makes one transaction. The last look is right before its commit, since a rebuild may take long: a framework that
   * has read its ledger by then would make the same again.
   * @throws BusyError when the application may be about to migrate: nothing was changed then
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

  /** What others had before the schema was as it is here, rows in the streams may still speak of. */
  private learn(): void {
    const { base, options: { db, between, install } } = this;
    const missing = missed(db, base.formerly, fillsByName(this.here!.names, base.fills));
    if (missing !== undefined) between(() => install({ make: () => learn(db, missing), rebuilt: new Map() }));
    this.hasLearned = true;
  }

  private propose(now: number): void {
    if (this.isProposing) return;
    const { options: { db, between, runtime: { clock, log }, wake }, agreed, registry } = this;
    // whoever renames something from now on renames what others know by its id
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
      if (isAccepted) log.info("the schema is told to the other nodes", { version: next.version });
    }).catch((error) => {
      if (error instanceof BrokerUnreachableError) this.retryAfter = now + RETRY_MS;
      else this.refused(error, now);
    }).finally(() => {
      this.isProposing = false;
      wake();
    });
  }

  private refused(error: unknown, now: number): void {
    // some runtimes add the whole statement
    const reason = (errorMessage(error)).replace(/ in [A-Z].* at offset \d+$/s, "");
    this.failing.met(`${reason}. ${DECIDE}`);
    this.retryAfter = now + this.retryMs;
    this.retryMs = Math.min(RETRY_LIMIT_MS, 2 * this.retryMs);
  }
}
