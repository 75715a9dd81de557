/**
 * Ties the lease of a site's auxiliary database to that of the main one. See docs/internals/site.md.
 *
 * An auxiliary admits work only after a request that it sent during the main lease's current turn. It has then applied all
 * confirmed writes, and the main lease's confirmation shows that no others followed. An unchanged auxiliary therefore
 * needs no message to be confirmed.
 */
import type { Delivery } from "../../wire/acceptance.ts";
import type { LeaseRecord, OpenTicket } from "../../wire/lease_records.ts";
import type { LeaseMigrations } from "./context.ts";
import type { LeasedBatches } from "./leased_batches.ts";
import type { Obstacle } from "./obstacle.ts";
import type { ReadConflicts } from "./read_conflicts.ts";
import type { GuardedSite, ReadGuard } from "./read_guard.ts";
import type { WriteFault } from "./write_faults.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { SiteLayout } from "../../state/site_file.ts";
import { sum } from "../../core/numbers.ts";
import type { Capture } from "../capture/capture.ts";

/** Unsent rows wait this long for the file sync to start. A holder that waited much longer could be revoked. */
const MAX_FILES_START_MS = 30_000;
/**
 * A holder is silent for seconds before it is revoked. A younger ticket of an auxiliary is its successor's, and has only
 * arrived before the revocation, which is in another stream.
 */
const MIN_ABANDONED_MS = 1_000;

export interface LinkedSession {
  readonly migrations: LeaseMigrations;
  readonly batches: LeasedBatches;
  readonly readConflicts: ReadConflicts;
  findLocalObstacle(now: number): Obstacle | undefined;
  findLocalFault(now: number): WriteFault | undefined;
  wake(): void;
}

interface LinkedLease {
  readonly session: LinkedSession;
  readonly waiters: ReadonlySet<unknown>;
  readonly counters: { readonly rewinds: number };
  confirmUnleased(signal: AbortSignal): Promise<unknown>;
  readCommitCounter(): number;
}

export interface LeaseHost {
  readonly site?: SiteLayout;
  /** Returns an obstacle that concerns no running database, such as a missing one. */
  findObstacle?(): Obstacle | undefined;
  /** Returns the reason if the application may be writing to another file than the replicated one. */
  findDiversion?(): string | undefined;
}

export interface BatchGate {
  /** Call it after the batch's entries have been scanned. */
  isOpen(): boolean;
}

export interface BatchGateOptions {
  readonly runtime: Pick<Runtime, "clock" | "log">;
  /** Absent for an image, whose rows are fixed, so that there are no later ones to hold back. */
  readonly capture?: Pick<Capture, "holdLaterMarks" | "isHeld" | "joinMarks" | "scan">;
  /** Wakes the replication loop. */
  readonly wake: () => void;
}

/** Whether a database's rows wait for the files of requests, are those that the files wait for, or are unaffected. */
export type RowOrder = "hold" | "release" | "free";

/** What the leases of a site must know about the directories of `--files`. */
export interface LinkedFiles {
  /** Returns undefined if the broker has every new file. */
  storeNew(): Promise<void> | undefined;
  orderRows(batches: LeasedBatches): RowOrder;
  createGate(site: SiteLink, options: BatchGateOptions): BatchGate;
  findObstacle(): Obstacle | undefined;
  findFault(): WriteFault | undefined;
  wake(): void;
}

interface MainTurn {
  readonly ticket: number;
  /** True if the previous holder was revoked. */
  readonly isTakeover: boolean;
  isReleased: boolean;
}

export class SiteLink implements GuardedSite {
  /** Set for the database of `--files`. */
  files: LinkedFiles | undefined;
  private main: SiteLink | undefined;
  private guard: ReadGuard | undefined;
  private readonly auxiliaries = new Map<SiteLink, string>();
  private turn: MainTurn | undefined;
  /** The holder's ticket in the received view. */
  private heldTicket: number | undefined;
  private heldSince = -Infinity;
  /** True from a revocation until a later holder releases the lease. */
  private followsRevocation = false;
  /** The main lease's ticket under which this auxiliary's holder was last seen, and whether that has been revoked. */
  private heldUnder: { readonly ticket: number; isRevoked: boolean } | undefined;
  /** The main lease's turn in which this auxiliary last sent a request. */
  private requestedIn: MainTurn | undefined;
  /** The last ticket of this database's lease that this node revoked. */
  private revokedTicket = 0;

  constructor(private readonly lease: LinkedLease, private readonly host: LeaseHost = {}) {}

  attachFiles(files: LinkedFiles): void {
    this.files = files;
  }

  attachReadGuard(guard: ReadGuard): void {
    this.guard = guard;
  }

  get readGuard(): ReadGuard | undefined {
    return (this.main ?? this).guard;
  }

  readCommitCounter(): number {
    return sum(this.listAll().map(({ lease }) => lease.readCommitCounter()));
  }

  /** The proxy itself watches the directories of `--files`, whose database only Marmot writes. */
  mayHaveChanges(): boolean {
    return this.listAll().some(({ files, lease: { session: { readConflicts } } }) =>
      readConflicts.hasChanges || (files === undefined && readConflicts.mayMissWrites)
    );
  }

  follow(main: SiteLink, name: string): void {
    this.main = main;
    main.auxiliaries.set(this, name);
  }

  leave(): void {
    this.main?.auxiliaries.delete(this);
  }

  /** The number of rewinds in all databases of the site. */
  get rewinds(): number {
    return sum(this.listAll().map(({ lease }) => lease.counters.rewinds));
  }

  /** Resolves once no rewind can undo what has been committed to the site's other databases. */
  async confirmOthers(signal: AbortSignal): Promise<void> {
    await Promise.all(this.listOthers().map(({ lease }) => lease.confirmUnleased(signal)));
  }

  /** Returns undefined unless this database's next batch must wait for files. */
  storeFilesFirst(): Promise<void> | undefined {
    return this.findOtherFiles()?.storeNew();
  }

  orderRows(): RowOrder {
    return this.findOtherFiles()?.orderRows(this.lease.session.batches) ?? "free";
  }

  listOtherBatches(): LeasedBatches[] {
    return this.listOthers().map(({ lease }) => lease.session.batches);
  }

  /** Call it when the rows of the other databases no longer wait for the files. */
  wakeOthers(): void {
    for (const { lease } of this.listOthers()) lease.session.wake();
  }

  /** Returns undefined while the site has no files that this database's batches could name. */
  createFilesGate(options: BatchGateOptions): BatchGate | undefined {
    const create = () => this.findOtherFiles()?.createGate(this, options);
    let gate = create();
    if (gate !== undefined || options.capture === undefined || !this.hasRowsOfUnstartedFiles()) return gate;
    const { clock } = options.runtime;
    const deadline = clock.now() + MAX_FILES_START_MS;
    return { isOpen: () => (gate ??= create())?.isOpen() ?? clock.now() >= deadline };
  }

  /** The rows that a crash has left unsent may belong to files, which only their sync can tell. */
  private hasRowsOfUnstartedFiles(): boolean {
    const { auxiliaries = [], named } = this.host.site ?? {};
    const hasFiles = named?.kind !== "files" && auxiliaries.some(({ kind }) => kind === "files");
    return hasFiles && this.lease.session.batches.hasInheritedRows();
  }

  private findOtherFiles(): LinkedFiles | undefined {
    return this.listAll().find((link) => link !== this && link.files !== undefined)?.files;
  }

  /** The migrations of this database and, for the main one, of its auxiliaries, which need the main lease too. */
  listMigrations(): LeaseMigrations[] {
    return [this, ...this.auxiliaries.keys()].map(({ lease }) => lease.session.migrations);
  }

  private listAll(): SiteLink[] {
    const main = this.main ?? this;
    return [main, ...main.auxiliaries.keys()];
  }

  private listOthers(): SiteLink[] {
    return this.listAll().filter((link) => link !== this);
  }

  get hasWaiters(): boolean {
    return this.listAll().some(({ lease }) => lease.waiters.size > 0);
  }

  get isAuxiliary(): boolean {
    return this.main !== undefined;
  }

  /** True while an auxiliary must not admit work. */
  get isUnproven(): boolean {
    return this.main !== undefined && (this.main.turn === undefined || this.needsRequest);
  }

  get needsRequest(): boolean {
    return this.main?.turn !== undefined && this.main.turn !== this.requestedIn;
  }

  /** True while an auxiliary keeps its lease without work. */
  get isKept(): boolean {
    return this.main?.turn?.isReleased === false;
  }

  /** True if an auxiliary revokes another node's ticket at once, because the main lease has already waited for that node. */
  mayRevoke({ ticket }: OpenTicket): boolean {
    const turn = this.main?.turn;
    if (turn === undefined || ticket === this.revokedTicket) return false;
    // The turn that followed the revocation may have ended before it needed this database.
    return turn.isTakeover || this.heldUnder?.isRevoked === true;
  }

  /** Call it for a new session, which may continue after messages that this node never receives. */
  forgetRevocation(): void {
    this.followsRevocation = false;
  }

  /** Call it for each received message. The tickets alone do not show whether a turn has followed a revocation. */
  observeMessage(now: number, { message, verdict }: Delivery): void {
    if (verdict.isLeased && message.lease?.kind === "release") this.followsRevocation = false;
    if (verdict.revoked === undefined) return;
    this.followsRevocation = true;
    const { ticket } = verdict.revoked[1].lease!;
    for (const { heldUnder, heldSince } of this.auxiliaries.keys()) {
      if (heldUnder?.ticket === ticket && now - heldSince >= MIN_ABANDONED_MS) heldUnder.isRevoked = true;
    }
  }

  /**
   * Follows the holder in the received view.
   * @param isBehind true while the node catches up, so that the other databases may already show later turns
   */
  observe(now: number, holder: OpenTicket | undefined, isLocal: boolean, isBehind: boolean): void {
    if (holder?.ticket !== this.heldTicket) [this.heldUnder, this.heldSince] = [undefined, now];
    this.heldTicket = holder?.ticket;
    if (holder !== undefined && !isBehind) {
      for (const auxiliary of this.auxiliaries.keys()) {
        if (!auxiliary.heldUnder?.isRevoked) auxiliary.heldUnder = { ticket: holder.ticket, isRevoked: false };
      }
    }
    const ticket = isLocal ? holder?.ticket : undefined;
    if (ticket === this.turn?.ticket) return;
    this.turn = ticket === undefined ? undefined : { ticket, isTakeover: this.followsRevocation, isReleased: false };
    if (ticket === undefined) this.wakeAuxiliaries();
  }

  recordSent(record: LeaseRecord): void {
    if (record.kind === "request") this.requestedIn = this.main?.turn;
    if (record.kind === "revoke") this.revokedTicket = record.ticket;
    if (record.kind !== "release" || this.turn === undefined) return;
    this.turn.isReleased = true;
    this.wakeAuxiliaries();
  }

  /** A node that held the main lease while it waits for one of its auxiliaries would block all other nodes. */
  findObstacle(now: number): Obstacle | undefined {
    for (const [auxiliary, name] of this.auxiliaries) {
      const obstacle = auxiliary.lease.session.findLocalObstacle(now);
      if (obstacle !== undefined) return { ...obstacle, cause: `in ${name}, ${obstacle.cause}` };
    }
    return this.host.findObstacle?.() ?? this.findAuxiliaryFiles()?.findObstacle();
  }

  /** Returns a fault of any database of the site. Only the main lease gives way, and the others follow it. */
  findFault(now: number): WriteFault | undefined {
    if (this.isAuxiliary) return undefined;
    return this.listAll().map(({ lease }) => lease.session.findLocalFault(now)).find(Boolean) ??
      this.findAuxiliaryFiles()?.findFault();
  }

  /** Call it when an obstacle or a fault of the files has begun or ended. */
  wakeMain(): void {
    this.main?.lease.session.wake();
  }

  /** Call it after a rewind, which the files must follow. */
  wakeFiles(): void {
    for (const { files } of this.listAll()) files?.wake();
  }

  private findAuxiliaryFiles(): LinkedFiles | undefined {
    return this.auxiliaries.keys().find(({ files }) => files !== undefined)?.files;
  }

  private wakeAuxiliaries(): void {
    for (const auxiliary of this.auxiliaries.keys()) auxiliary.lease.session.wake();
  }
}
