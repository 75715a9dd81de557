/**
 * Keeps a device's changes pending while a full member would set some of them aside, or would repeat their migration.
 * It holds back all tables, because a transaction can span them, unless the device only has tables of its own. See
 * docs/internals/roles.md.
 */
import type { Database } from "../core/database_interface.ts";
import { getOrCreate } from "../core/maps.ts";
import type { Condition, Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { getExclusionReason } from "../core/table_filter.ts";
import { runTask } from "../core/task_runner.ts";
import { awaitsFirstSchema, type DeviceChanges, findDeviceChanges, HISTORY_CHANGE } from "../schema/device_changes.ts";
import type { SchemaReplicator } from "../schema/replicator.ts";
import type { ChangeLog } from "../sqlite/changelog/change_log.ts";
import { HistoryWatch } from "../sqlite/ddl/history_watch.ts";
import { hasMigrationTool } from "../sqlite/ddl/migration_tables.ts";
import { transaction } from "../sqlite/driver/connection.ts";
import type { EntryRange } from "../sqlite/install/migration_entries.ts";
import { readGaps } from "../sqlite/metadata/capture_gaps.ts";
import { computeBaseIdLimit, PendingIds } from "../sqlite/metadata/device_ids.ts";
import { forgetIgnoredVersion, ignoreUserVersion, readMigrationVersion } from "../sqlite/ddl/ignored_version.ts";
import { OP_INSERT } from "../wire/change.ts";
import { type ClusterRules, findUnknownParts, MEMBER_RULES_KEY } from "./apply/member_rules.ts";
import type { Conversions } from "./apply/merged_updates.ts";
import type { TableMapping } from "./apply/table_mapping.ts";
import type { BrokerLink } from "./broker_link.ts";
import type { Engine } from "./engine.ts";

/** The registry is polled as well as watched, because a notification can be lost. */
const REGISTRY_POLL_INTERVAL_MS = 30_000;
const MAX_LISTED_PARTS = 3;

/** A device is "undecided" until it knows the cluster's schema or rules. That is no fault. */
interface Verdict {
  readonly kind: "accepted" | "undecided" | "held";
  /** The fault, if something is held. */
  readonly reason?: string;
  /** The tables that are held although the others are accepted. */
  readonly ownTables?: readonly string[];
}

const ACCEPTED: Verdict = { kind: "accepted" };
const UNDECIDED: Verdict = { kind: "undecided" };

export interface DeviceHoldOptions {
  readonly db: Database;
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly problems: Problems;
  readonly engine: Engine;
  readonly schema: SchemaReplicator;
  readonly link: Pick<BrokerLink, "broker">;
  readonly wake: () => void;
  readonly signal: AbortSignal;
}

export class DeviceHold {
  /** The result of the last check. */
  isHolding = true;
  private readonly condition: Condition;
  private readonly history: HistoryWatch;
  private readonly pendingIds = new WeakMap<TableMapping, PendingIds>();
  /** The end of each change log when the schema was last accepted. */
  private readonly acceptedSeqs = new Map<string, number>();
  private readonly converted = new Map<string, EntryRange>();
  private rules: ClusterRules | undefined;
  private isFollowingRules = false;
  private checkedScans = -1;
  private compared: { readonly inputs: readonly unknown[]; readonly verdict: Verdict } | undefined;

  constructor(private readonly options: DeviceHoldOptions) {
    const message = "keeping changes pending, because the cluster would not accept them";
    this.condition = options.problems.condition({ subject: "node", message, warnsOnly: true });
    this.history = new HistoryWatch(options.db);
  }

  /** With a replicated schema, the image decides about the conversions instead. */
  get conversions(): Conversions | undefined {
    return this.options.schema.isReplicated ? undefined : this.converted;
  }

  /** Keeps the fault and `isHolding` current. Throws if the database is locked. */
  step(scans: number): void {
    if (this.isHolding || this.compared?.verdict !== ACCEPTED || scans !== this.checkedScans) this.mayPublish();
    this.checkedScans = scans;
  }

  /** Checks everything that has been scanned. Call it before each part of a batch. Throws if the database is locked. */
  mayPublish(): boolean {
    const { engine } = this.options;
    const bySchema = this.checkSchema();
    this.trackConversions(bySchema);
    const hasRestarted = bySchema.kind === "accepted" && engine.holdTables("role", new Set(bySchema.ownTables));
    const verdict = bySchema.kind === "accepted" ? this.checkIds() ?? bySchema : bySchema;
    this.isHolding = verdict.kind !== "accepted";
    if (verdict === ACCEPTED) this.condition.clear();
    if (verdict.reason !== undefined) this.condition.raise(verdict.reason, {}, "changes_held");
    if (verdict.kind !== "held") return !this.isHolding && !hasRestarted;
    // Receivers would keep the first parts, and no other message can follow them.
    if (engine.publishers.some((_, shard) => !engine.capture.isBetweenBatches(shard))) {
      engine.restartPublishers("the cluster would not accept the rest of a batch");
    }
    return false;
  }

  private checkSchema(): Verdict {
    const { db, engine, schema, link } = this.options;
    if (link.broker === undefined || (!schema.isKnown && schema.mayBeReplicated)) return UNDECIDED;
    const mark = this.history.read(engine.installed);
    if (mark === undefined) return UNDECIDED;
    const reference = schema.isReplicated ? `${schema.appliedVersion} ${schema.hasMismatch}` : this.followRules();
    const inputs = [mark, engine.mapping, schema.setting, reference];
    if (!this.compared?.inputs.every((input, index) => input === inputs[index])) {
      const verdict = transaction(db, "DEFERRED", () => this.compareSchema());
      const mayIgnoreVersion = verdict.kind !== "accepted" && readMigrationVersion(db) !== 0;
      this.compared = { inputs, verdict: mayIgnoreVersion ? this.compareWithoutVersion() ?? verdict : verdict };
    }
    return this.compared!.verdict;
  }

  /** Ignores the `user_version` for good if it is the only obstacle, and no pending write can be a conversion. */
  private compareWithoutVersion(): Verdict | undefined {
    const { db, engine } = this.options;
    const changed = [...engine.mapping.logs].filter(([, log]) => changesRows(log)).map(([name]) => name)
      .concat(readGaps(db).map(({ table }) => table));
    return engine.writeWithInstalledSchema(() => {
      ignoreUserVersion(db);
      const verdict = this.compareSchema();
      if (verdict.kind === "accepted" && changed.every((table) => verdict.ownTables?.includes(table))) return verdict;
      forgetIgnoredVersion(db);
    });
  }

  /** A migration's entries are known only if this process has accepted the schema before it. */
  private trackConversions({ kind }: Verdict): void {
    const { acceptedSeqs, converted, options: { engine: { mapping, capture } } } = this;
    if (kind === "accepted") {
      converted.clear();
      for (const name of mapping.logs.keys()) acceptedSeqs.set(name, capture.getScannedSeq(name));
    } else if (kind === "held") {
      for (const [name, after] of acceptedSeqs) {
        const through = mapping.logs.get(name)?.highest() ?? 0;
        if (through > after) converted.set(name, { after, through });
      }
      acceptedSeqs.clear();
    }
  }

  private compareSchema(): Verdict {
    const { db, schema } = this.options;
    if (schema.isReplicated) return this.compareWithCluster();
    if (schema.setting !== "auto" || !hasMigrationTool(db)) return this.compareWithMembers();
    // A member that runs this migration ends "auto" and sends an image, which must arrive before this node's rows leave.
    const changes = awaitsFirstSchema(db) ? { parts: [HISTORY_CHANGE] } : findDeviceChanges(db);
    return changes.parts.length === 0 ? ACCEPTED : holdForSchema("the cluster", changes, "a");
  }

  private compareWithCluster(): Verdict {
    const { db, schema } = this.options;
    const changes = findDeviceChanges(db);
    if (changes.parts.length === 0) return ACCEPTED;
    return schema.isApplied || schema.hasMismatch ? holdForSchema("the cluster", changes, "a") : UNDECIDED;
  }

  private compareWithMembers(): Verdict {
    const { rules, options: { db, engine } } = this;
    if (rules === undefined) return UNDECIDED;
    const verdicts = rules.members.flatMap((member) => {
      const unknown = findUnknownParts(db, engine.mapping, member, rules.superseded);
      return unknown.parts.length === 0 ? [] : holdForSchema(member.name, unknown, "every");
    });
    if (verdicts.length === 0) return ACCEPTED;
    return verdicts.find(({ kind }) => kind === "held") ??
      { ...verdicts[0]!, ownTables: verdicts.flatMap(({ ownTables }) => ownTables!) };
  }

  /**
   * Returns undefined if the members accept the IDs. The device's own counter says nothing about theirs, because its own
   * inserts have raised it.
   */
  private checkIds(): Verdict | undefined {
    const { db, engine: { installed, mapping, capture, applier } } = this.options;
    const pendingIds = getOrCreate(this.pendingIds, mapping, () => new PendingIds(db));
    // The stream stores a row later than anything that this node has read.
    const baseLimit = computeBaseIdLimit(applier.cursor(0).time);
    for (const [name, table] of installed.captured) {
      if (capture.isTableHeld(name)) continue;
      const scannedSeq = capture.getScannedSeq(name);
      const highest = pendingIds.findHighest(table, scannedSeq);
      if (highest > baseLimit) {
        const rules = this.followRules();
        if (rules === undefined || applier.cursor(0).time === 0) return UNDECIDED;
        const receivers = rules.members.filter((member) => getExclusionReason(table.name, member) === undefined);
        const member = receivers.find(({ idLimits }) => highest > (idLimits[name] ?? baseLimit));
        if (member !== undefined) return holdForIds(member.name, table.name);
      }
      pendingIds.accept(table, scannedSeq);
    }
  }

  /** Most devices never need the rules, so they are read from the first call on. Returns undefined until then. */
  private followRules(): ClusterRules | undefined {
    if (this.isFollowingRules) return this.rules;
    this.isFollowingRules = true;
    const { registry } = this.options.link.broker!;
    const run = async () => {
      const rules = await MEMBER_RULES_KEY.getWatched(registry);
      if (JSON.stringify(rules) === JSON.stringify(this.rules)) return;
      this.rules = rules;
      this.options.wake();
    };
    const [name, wakeOn] = ["read which rows the full members accept", [MEMBER_RULES_KEY.writes(registry)]];
    void runTask({ name, wakeOn, intervalMs: REGISTRY_POLL_INTERVAL_MS, run }, this.options);
    return undefined;
  }
}

function changesRows(log: ChangeLog): boolean {
  return Iterator.from(log.read(0, log.highest(), Number.MAX_SAFE_INTEGER)).some(({ op }) => op !== OP_INSERT);
}

function holdForSchema(receiver: string, { parts, ownTables }: DeviceChanges, members: "a" | "every"): Verdict {
  const listed = parts.slice(0, MAX_LISTED_PARTS).join(", ") + (parts.length > MAX_LISTED_PARTS ? " and more" : "");
  const cause = ownTables === undefined
    ? `this device's writes wait, because ${receiver} lacks its changes to ${listed}`
    : `this device's writes to its new tables wait, because ${receiver} lacks ${listed}`;
  const reason = `${cause}. Run the same migration on ${members} full member. If a table is only for this device, ` +
    "add it to --exclude here";
  return ownTables === undefined ? { kind: "held", reason } : { kind: "accepted", reason, ownTables };
}

function holdForIds(receiver: string, table: string): Verdict {
  const reason = `this device's writes wait, because ${table} has rows whose IDs are too large for ${receiver}. If ` +
    "the application needs such IDs, insert one row with such an ID on a full member, while all of them run. " +
    "Otherwise, give these rows smaller IDs or delete them. Once `marmot wait` succeeds, download the database again " +
    "to reset its ID counter";
  return { kind: "held", reason };
}
