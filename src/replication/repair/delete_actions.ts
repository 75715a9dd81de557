/** Applies the declared ON DELETE actions to late children, and logs each row that it changes as a conflict. */
import type { Database } from "../../core/database_interface.ts";
import type { Problems } from "../../core/problems.ts";
import { listLinks, nameRow } from "../../sqlite/catalog/foreign_keys.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import { openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { type Conflict, ConflictStore } from "../../sqlite/metadata/conflicts.ts";
import type { DeletedParent } from "../../sqlite/metadata/deleted_parents.ts";
import { type Child, performAction, reachesOthers, readOrphan } from "../../sqlite/writer/delete_action.ts";
import { rejectRowErrors, RowRejectedError } from "../../sqlite/writer/row_rejection.ts";
import { estimateBytes, type SqlValue } from "../../wire/change.ts";
import { computeRowDigest } from "../../wire/row_digest.ts";
import { describeLoss } from "../apply/losers.ts";
import { type CommitWindowRunner, type EngineComponents, type RepairContext, SchemaChangedError } from "./context.ts";

/** An application without foreign keys may delete a row in one transaction and insert it again in the next. */
const GRACE_MS = 1_000;
/** The stream time for which other nodes may take to act on the earlier children, which may be late ones too. */
const MAX_WAIT_MS = 600_000;
/** A pass is followed by a pause of this multiple of its search, which scans the children if they have no index. */
const PAUSE_FACTOR = 10;
const POLL_INTERVAL_MS = 100;
const MAX_LOCK_MS = 50;
const KEPT_REASON = "the row has children or may be older, its parent may have a new key, or the conflict log is full";

type Row = readonly SqlValue[];
type Cause = Pick<DeletedParent, "winnerNode" | "loserNode">;
type Orphan = Child & { readonly cause: Cause; readonly isOlder?: boolean };

/** A row that a different record has displaced. */
export interface DisplacedParent {
  readonly table: string;
  readonly key: Row;
  readonly cause: Cause;
}

/** One examination of the parents that were known at its start. */
interface Pass {
  dueAt: number;
  /** Once these entries are read back, the node has applied everything that was concurrent with them. */
  readonly heads: readonly (readonly [ChangeLog, number])[];
  /** The JSON of each deleted parent, by name. One that changes waits for the next pass. */
  readonly deleted: Map<string, string>;
  readonly displaced: readonly DisplacedParent[];
  orphans?: Orphan[];
}

export class DeleteActions {
  /** Their children get SET NULL in the next pass. */
  displaced: readonly DisplacedParent[] = [];
  private pass: Pass | undefined;
  private checkedSequence: number | undefined;
  private pauseMs = 0;

  constructor(
    private readonly db: Database,
    private readonly node: EngineComponents,
    private readonly context: RepairContext,
    private readonly problems: Problems,
  ) {}

  get isIdle(): boolean {
    return this.pass === undefined;
  }

  restart(): void {
    this.pass = this.checkedSequence = undefined;
    this.displaced = [];
  }

  /** Performs one unit of work. Returns the time until the next call is due, in milliseconds. */
  step(now: number, inCommitWindow: CommitWindowRunner): number {
    const { context, node: { applier: { lateChildren: { links, deletedParents } } } } = this;
    const pass = this.pass ??= links.length === 0 ? undefined : this.startPass(now);
    if (pass === undefined) return Infinity;
    if (now < pass.dueAt) return pass.dueAt - now;
    if (pass.heads.some(([log, head]) => (log.lowest() ?? Infinity) <= head)) return POLL_INTERVAL_MS;
    if (pass.orphans === undefined) {
      pass.orphans = context.withCurrentSchema(() => this.findOrphans(pass));
      this.pauseMs = PAUSE_FACTOR * (context.now() - now);
    }
    const { orphans, deleted } = pass;
    if (orphans.length > 0) {
      try {
        orphans.splice(0, inCommitWindow(() => this.act(orphans)));
      } catch (error) {
        if (!(error instanceof RowRejectedError)) throw error;
        this.problems.recordEvent("deleteActionRejected", { table: error.table, reason: error.reason });
        pass.orphans = orphans.filter(({ link }) => link.child.name !== error.table);
      }
      return POLL_INTERVAL_MS;
    }
    const done = [...deleted.keys()].filter((name) => this.describe(name) === deleted.get(name));
    const forget = () => done.forEach((name) => deletedParents.delete(name));
    if (done.length > 0) inCommitWindow(() => context.withCurrentSchema(forget, "IMMEDIATE"));
    this.pass = undefined;
    return 0;
  }

  private describe(name: string): string {
    return JSON.stringify(this.node.applier.lateChildren.deletedParents.read(name)?.parent);
  }

  private startPass(now: number): Pass | undefined {
    const { displaced, node: { applier, mapping } } = this;
    const { sequence } = applier.cursor(0);
    const names = sequence === this.checkedSequence ? [] : applier.lateChildren.deletedParents.listNames();
    const pass = names.length + displaced.length === 0 ? undefined : {
      dueAt: now + GRACE_MS + this.pauseMs,
      heads: [...mapping.logs.values()].map((log) => [log, log.highest()] as const),
      deleted: new Map(names.map((name) => [name, this.describe(name)])),
      displaced,
    };
    [this.checkedSequence, this.displaced] = [sequence, []];
    return pass;
  }

  /** Also removes the parents that must wait from the pass. */
  private findOrphans({ deleted, displaced }: Pass): Orphan[] {
    const { context, node: { applier, applier: { lateChildren }, installed: { captured } } } = this;
    const saved = [...deleted].filter(([name, text]) => this.describe(name) === text)
      .map(([name]) => lateChildren.deletedParents.read(name)!);
    return [...Map.groupBy([...saved, ...displaced], ({ table }) => fold(table))].flatMap(([tableName, rows]) => {
      const table = captured.get(tableName);
      if (table === undefined) return [];
      const mayLackRows = context.getShape(tableName) === undefined || applier.repairs.isGapUnderRepair(0, tableName) ||
        context.listGaps().some((gap) => gap.table === tableName);
      const all = lateChildren.listChildren(table, rows.map(({ key }) => key));
      const byParent = Map.groupBy(all, ({ parentKey }) => nameRow(table, parentKey));
      return rows.flatMap((row) => {
        const children = byParent.get(nameRow(table, row.key)) ?? [];
        const nullable = children.filter(({ link }) => link.onDelete === "SET NULL");
        if ("cause" in row) return mayLackRows ? [] : nullable.map((child) => ({ ...child, cause: row.cause }));
        const { late, earlier, mayCascade, time, ...cause } = row.parent;
        if (mayLackRows || children.some(({ name }) => earlier.includes(name))) {
          if (applier.cursor(0).time < time + MAX_WAIT_MS) deleted.delete(nameRow(table, row.key));
          return [];
        }
        const names = new Set(late);
        return (mayCascade ? children : nullable).map((one) => ({ ...one, cause, isOlder: !names.has(one.name) }));
      });
    });
  }

  /** Returns the number of handled orphans. Uses a connection of its own, because the node's suppresses triggers. */
  private act(orphans: readonly Orphan[]): number {
    const { context, problems, node: { applier, installed: { captured, schema, version } } } = this;
    // This also follows a failed attempt, which may have kept the readers of a rollback journal out.
    this.pass!.dueAt = context.now() + MAX_LOCK_MS + POLL_INTERVAL_MS;
    using db = openDatabase(this.db.path, { busyTimeoutMs: MAX_LOCK_MS });
    const [store, links] = [new ConflictStore(db), listLinks(db, captured, schema.encoding)];
    const time = Math.trunc(applier.cursor(0).time);
    let [handled, rows] = [0, 0];
    const kept = new Set<string>();
    transaction(db, "IMMEDIATE", () => {
      if (schemaVersion(db) !== version) throw new SchemaChangedError();
      const room = { ...store.getRemainingCapacity({ keptFrom: time - MAX_WAIT_MS }) };
      const deadline = context.now() + MAX_LOCK_MS;
      do {
        const orphan = orphans[handled++]!;
        const [table, row] = [orphan.link.child.name, readOrphan(db, orphan)];
        if (row === undefined) continue;
        const hasRoom = rows < room.entries && 2 * estimateBytes(row) <= room.bytes;
        if (orphan.isOlder || !hasRoom || reachesOthers(db, orphan, row, links)) kept.add(table);
        else {
          rejectRowErrors(table, () => performAction(db, orphan));
          room.bytes -= store.record(this.toConflict(orphan, row, time))!;
          rows++;
        }
      } while (handled < orphans.length && context.now() < deadline);
    });
    applier.conflictRecorder.noticeDirectRecords();
    if (rows > 0) problems.recordEvent("deleteActionsApplied", { rows });
    for (const table of kept) problems.recordEvent("deleteActionRejected", { table, reason: KEPT_REASON });
    return handled;
  }

  /** The ID depends only on the row, so that the log has one entry if two nodes act. */
  private toConflict({ link: { child, columns, onDelete }, cause }: Orphan, loser: Row, time: number): Conflict {
    const winner = onDelete === "CASCADE" ? undefined : loser.map((value, i) => columns.includes(i) ? null : value);
    const { shape } = this.node.mapping.logs.get(fold(child.name))!;
    const id = `orphan-${child.name}-${BigInt.asUintN(64, computeRowDigest([...loser, ...winner ?? []])).toString(16)}`;
    return describeLoss(shape, { ...cause, id, time, kind: winner ? "update/update" : "update/delete", winner, loser });
  }
}
