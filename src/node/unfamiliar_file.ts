/**
 * Decides what happens to a database that has no internal tables, because it is new, cleaned or replaced. The node
 * adopts a file that has the cluster's rows. It replaces any other file if that is blank or has appeared under a running
 * node, and otherwise refuses it. See docs/internals/repair.md.
 */
import { join } from "node:path";
import { cooperativeReads } from "../backup/snapshot/table_watcher.ts";
import { cloneFromCluster } from "../backup/transfer/clone_from_cluster.ts";
import { proposeFreshStart } from "../cluster/fresh_start.ts";
import {
  type Membership,
  readLastSequences,
  readRegistryClusterId,
  requireShards,
  RowMismatchError,
} from "../cluster/membership.ts";
import { listNodes, readNodeReports } from "../cluster/node_directory.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../core/errors.ts";
import { formatCommand, quoteShellWord } from "../core/format.ts";
import type { Problems } from "../core/problems.ts";
import { retryBroker, waitForBroker } from "../core/retry.ts";
import { usesLegacyNames } from "../sqlite/catalog/name_rules.ts";
import { readKeylessMode } from "../sqlite/catalog/keyless_tables.ts";
import { ContentDigestReader, type TableDigests } from "../sqlite/copy/content_digest.ts";
import { combineDigests, isBlank, listMissingObjects } from "../sqlite/copy/file_comparison.ts";
import type { RunRead } from "../sqlite/copy/table_states.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { adoptState } from "../sqlite/install/adopt_state.ts";
import { readCleanedDigest, wasCleaned } from "../state/cleanup_record.ts";
import { type NodePlace, removeDatabase, removeDatabaseGradually } from "../state/data_directory.ts";
import { backupPath, readFormerNode } from "../state/metadata_backup.ts";
import { readSite } from "../state/site_file.ts";
import { bytesToHex } from "../wire/bytes.ts";
import type { Settings } from "./options.ts";
import { replaceKeepingCopy } from "./replace_file.ts";
import { allocateClonePartition, installClonePartition, transferPartition } from "../cluster/id_allocator.ts";

const MAX_LISTED_DIFFERENCES = 5;

interface FileContext {
  readonly place: NodePlace;
  readonly settings: Settings;
  readonly membership: Membership;
  readonly problems: Problems;
  readonly signal: AbortSignal;
}

/** A later attempt may be able to decide. */
class UndecidedError extends Error {}

export class UnfamiliarFile {
  private readonly run: RunRead;
  private scan: { readonly reader: ContentDigestReader; readonly rows: TableDigests } | undefined;

  constructor(private readonly db: Database, private readonly context: FileContext) {
    this.run = cooperativeReads(db.path, context.settings.runtime, context.signal);
  }

  /** Repeats `admit` until it can decide. @throws MarmotError (refused) */
  admitAtStart(broker: Broker): Promise<void> {
    return this.repeat(() => this.admit(broker));
  }

  /** Continues where the node was cleaned, which needs no broker. Returns false if the rows have changed since. */
  resumeIfUnchanged(): Promise<boolean> {
    const { place, settings } = this.context;
    return this.repeat(async () => {
      const digest = readCleanedDigest(place.folder);
      if (digest === undefined || readFormerNode(place) === undefined) return false;
      using saved = openDatabase(backupPath(place), { readOnly: true });
      if (combineDigests(await this.readRows(saved)) !== digest) return false;
      await this.adopt(saved);
      settings.runtime.log.info("rejoining the cluster; the rows are unchanged since the cleanup");
      return true;
    });
  }

  /**
   * Resolves once the database is ready for installation. If it rejects, the rows are unchanged.
   * @param runningId the node's ID, if the file has appeared while it was running
   */
  async admit(broker: Broker, runningId?: string): Promise<void> {
    const { place, membership, settings: { runtime, heal }, signal } = this.context;
    const moment = runningId === undefined ? "start" : "running";
    const former = runningId === undefined ? readFormerNode(place) : { id: runningId, cluster: undefined };
    const isMember = former !== undefined &&
      (moment === "running" || former.cluster === await readRegistryClusterId(broker.registry));
    const isCleaned = isMember && wasCleaned(place.folder);
    const isAlone = isMember && (await readNodeReports(broker.registry)).every(({ id }) => id === former.id);
    if (isCleaned && (await this.resumeIfUnchanged() || await this.startAfresh(broker, former.id, isAlone))) return;
    let mismatch: RowMismatchError | undefined;
    // Replaying the streams would silently undo what was done to a cleaned file, and serve old rows on a running node.
    if (!isCleaned && (moment === "start" || isAlone)) {
      try {
        return await membership.checkAdmission(this.db, broker);
      } catch (error) {
        if (!(error instanceof RowMismatchError) || broker.handover === undefined) throw error;
        mismatch = error;
      }
    }
    if (isAlone) {
      throw this.refuse(
        "it is not the file that this node replicated, and no other node has a copy. Stop Marmot. Then put that file " +
          `back, or run \`${formatCommand("cleanup", place.dbPath)}\` to start afresh with this one.`,
      );
    }
    if (!(await listNodes(broker, runtime, signal)).some(({ state }) => state === "runs")) {
      if (!isMember && mismatch !== undefined) throw mismatch;
      throw new UndecidedError(`no other node is running. Start the other nodes. ${this.describeChoices()}`);
    }
    const differences = await this.compareWithPeer(broker, heal && isMember, moment);
    if (differences.length === 0) return;
    const listed = differences.slice(0, MAX_LISTED_DIFFERENCES).join(", ");
    const reason = `differs from the cluster's current database (${listed}).`;
    if (isMember || mismatch === undefined) throw this.refuse(`it ${reason} ${this.describeChoices()}`);
    const { message } = this.refuse(`it ${reason} ${this.describeDownload()}`);
    throw new RowMismatchError(`${message} Details: ${mismatch.message}`, EXIT.refused);
  }

  /** Adopts the file if every node has been cleaned and has the same rows. */
  private async startAfresh(broker: Broker, nodeId: string, isAlone: boolean): Promise<boolean> {
    const { place, settings, signal } = this.context;
    using saved = openDatabase(backupPath(place), { readOnly: true });
    const outcome = await proposeFreshStart(broker, nodeId, isAlone ? "" : combineDigests(await this.readRows(saved)));
    if (outcome === "incomplete") return false;
    if (outcome === "different") {
      // Another node may since have been given the same rows, and may need this node's broker to say so.
      throw new UndecidedError(`all nodes were cleaned, and their rows differ. ${this.describeFreshStart()}`);
    }
    if (isAlone) this.scan = undefined;
    const newId = await this.adopt(saved, outcome);
    await retryBroker(() => transferPartition(broker.registry, nodeId, newId), settings.runtime.clock, signal);
    settings.runtime.log.info("started afresh from this database, because every node was cleaned and has its rows");
    return true;
  }

  /** Adopts or replaces the file. Returns the differences if it can do neither. */
  private async compareWithPeer(broker: Broker, mayReplace: boolean, moment: "start" | "running"): Promise<string[]> {
    const { db, context: { place, settings, problems, signal } } = this;
    const path = join(place.folder, "other-node.db");
    removeDatabase(path);
    try {
      await cloneFromCluster(broker, path, settings.runtime, signal, await readLastSequences(broker.streams));
      const differences = await this.adoptIfEqual(path);
      if (differences.length === 0 || !mayReplace) return differences;
      if (moment === "start" && !await this.run(() => isBlank(db))) return differences;
      // The application continues to insert rows at once, and must not use the peer's IDs.
      const token = bytesToHex(settings.runtime.random.bytes(8));
      const reserve = () => allocateClonePartition(broker.registry, settings.runtime, token, signal);
      if (!settings.readOnly) await installClonePartition(path, reserve, settings.runtime.log);
      problems.recordEvent("databaseReplaced", { kept: await replaceKeepingCopy(db, path, place, this.run, signal) });
      return [];
    } finally {
      await removeDatabaseGradually(path, settings.runtime.clock, signal);
    }
  }

  private async adoptIfEqual(snapshotPath: string): Promise<string[]> {
    const { db, context: { settings } } = this;
    using snapshot = openDatabase(snapshotPath);
    const { rows: current } = await this.scanRows(snapshot, snapshot);
    const own = await this.readRows(snapshot);
    const differences = [
      ...Object.keys({ ...own, ...current }).filter((table) => String(own[table]) !== String(current[table])),
      ...await this.run(() => listMissingObjects(db, snapshot, settings)),
    ];
    if (differences.length > 0) return differences;
    await this.adopt(snapshot);
    settings.runtime.log.info("adopted the database, which has the cluster's current rows");
    return [];
  }

  /** Reads the file again only if it has changed. */
  private async readRows(state: Database): Promise<TableDigests> {
    if (await this.run(() => this.scan?.reader.isOutdated ?? true)) this.scan = await this.scanRows(this.db, state);
    return this.scan!.rows;
  }

  /** @param state internal tables that say whether the cluster replicates tables without a primary key */
  private async scanRows(db: Database, state: Database): Promise<NonNullable<UnfamiliarFile["scan"]>> {
    const { settings } = this.context;
    const byContent = readKeylessMode(state) === "content";
    const rules = { ...settings, legacyNames: usesLegacyNames(state) };
    const reader = await this.run(() => new ContentDigestReader(db, rules, settings.rowidTables, byContent));
    return { reader, rows: await reader.read(this.run, () => Promise.resolve()) };
  }

  private adopt(state: Database, restartAfter?: readonly number[]): Promise<string> {
    const { settings } = this.context;
    const { rowidTables, readOnly, shards, runtime: { random } } = settings;
    requireShards(state, shards);
    const newId = (digits: number) => bytesToHex(random.bytes(digits / 2));
    const requireUnchanged = () => {
      if (this.scan?.reader.isOutdated) throw new UndecidedError("the application is writing to it. Pause the writes.");
    };
    const adoption = { patterns: settings, rowidTables, readOnly, shards, newId, requireUnchanged, restartAfter };
    return this.run(() => adoptState(this.db, state, adoption));
  }

  private repeat<T>(attempt: () => Promise<T>): Promise<T> {
    const { settings: { runtime }, signal } = this.context;
    const isTransient = (error: unknown) => error instanceof UndecidedError || error instanceof BrokerUnreachableError;
    return waitForBroker("waiting to compare the database with the cluster", attempt, runtime, signal, isTransient);
  }

  private refuse(reason: string): MarmotError {
    return new MarmotError(`Cannot replicate ${this.db.path}: ${reason}`, EXIT.refused);
  }

  private describeDownload(): string {
    const [path, kept] = [this.db.path, `${this.db.path}.kept`].map(quoteShellWord);
    return `To take the cluster's rows, stop the application, run \`mv -i ${path} ${kept}\` (likewise for any -wal ` +
      "file), and start Marmot again.";
  }

  private describeChoices(): string {
    return `${this.describeDownload()} ${this.describeFreshStart()}`;
  }

  private describeFreshStart(): string {
    const { main } = readSite(this.db.path);
    return `To give all nodes this file's rows, stop them and their applications, run ` +
      `\`${formatCommand("cleanup", main)}\` on each, copy this file over theirs, and start them again.`;
  }
}
