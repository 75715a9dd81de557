/**
 * Holds back an entry whose row is too large to publish. It stays pending, and so do all later ones.
 *
 * A device's gateway limits the size of a row. Once the application deletes or shrinks the row, the entry is published
 * without the values that are gone. On every node, the row must also fit into memory, and otherwise waits for more.
 */
import type { Database } from "../core/database_interface.ts";
import { formatBytes } from "../core/format.ts";
import type { Condition, Problems } from "../core/problems.ts";
import { sha256Hex } from "../core/sha256.ts";
import { getMemoryLimit, readFreeSwap } from "../runtime/memory_limit.ts";
import { RowFinder } from "../sqlite/catalog/table_reader.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";
import type { ChangeLog, LogShape } from "../sqlite/changelog/change_log.ts";
import { BusyError } from "../sqlite/driver/connection.ts";
import { fold } from "../sqlite/driver/quote.ts";
import type { InstalledState } from "../sqlite/install/installed_state.ts";
import { type Change, estimateBytes, OP_DELETE, OP_UPDATE, type SqlValue, toDisplayValue } from "../wire/change.ts";
import { encodeFrame } from "../wire/frame_codec.ts";
import { KEEP } from "../wire/patch.ts";
import { MAX_ROW_BYTES, OVERSIZED_ROW } from "./payload_check.ts";

/** Smaller values are published as they were logged. */
const MIN_REPLACED_BYTES = 8 * 1024;
const MAX_SHOWN_LENGTH = 100;
/** The limit of the SQLite library that Marmot uses. An application's library can have a higher one. */
const MAX_SQLITE_ROW_BYTES = 1_000_000_000;
/** Publishing a row never takes less memory than this, even if it compresses well. A row that may fit is not held. */
const LEAST_MEMORY = { copies: 3, otherBytes: 50_000_000 };
/** This suffices for a node and one of three brokers to publish, apply or update a row. */
const AMPLE_MEMORY = { copies: 7, otherBytes: 150_000_000 };

/** Reading has reached an entry that must wait. */
export class OversizedRowError extends Error {}

export interface OversizedRowsOptions {
  readonly db: Database;
  readonly problems: Problems;
  readonly getInstalled: () => InstalledState;
  /** Returns the memory that the node and its broker can use, in bytes. The default includes free swap space. */
  readonly getMemory?: (() => number) | undefined;
}

interface HeldRow {
  readonly installed: InstalledState;
  /** Returns the row's current size, or undefined if it is gone or need not wait any longer. */
  readonly measure: () => number | undefined;
  readonly bytes: number | undefined;
}

export class OversizedRows {
  private held: HeldRow | undefined;
  /** The digests of the oversized keys whose inserts were left out. Their deletes are left out too. */
  private readonly omittedKeys = new Set<string>();
  private readonly condition: Condition;

  constructor(private readonly options: OversizedRowsOptions) {
    const message = "a row is too large to publish";
    this.condition = options.problems.condition({ subject: "node", message, warnsOnly: true });
  }

  get isHolding(): boolean {
    return this.held !== undefined;
  }

  /** Ends the hold if the row or the schema has changed, and returns true then. Call it after each scan. */
  tryRelease(): boolean {
    const { held } = this;
    if (held === undefined) return false;
    if (held.installed === this.options.getInstalled() && held.measure() === held.bytes) return false;
    this.held = undefined;
    this.condition.clear();
    return true;
  }

  /**
   * Call it before loading an entry with a large value.
   * @throws OversizedRowError if that would end the process
   */
  checkMemory(log: ChangeLog, seq: number, bytes: number): void {
    const { getInstalled, getMemory = () => getMemoryLimit() + readFreeSwap() } = this.options;
    const estimate = ({ copies, otherBytes }: typeof LEAST_MEMORY) => copies * bytes + otherBytes;
    const mayFit = () => bytes <= MAX_SQLITE_ROW_BYTES && estimate(LEAST_MEMORY) <= getMemory();
    if (mayFit()) return;
    // A rewind can discard the entry, and swap space can become free. A before-image directly precedes its entry.
    const measure = () => mayFit() || (log.readOp(seq) ?? log.readOp(seq + 1)) === undefined ? undefined : bytes;
    const cause = bytes > MAX_SQLITE_ROW_BYTES
      ? `which exceeds the limit of ${formatBytes(MAX_SQLITE_ROW_BYTES)}. Save this node's writes, and replace it ` +
        "with a new node"
      : `which does not fit into ${formatBytes(getMemory())} of memory. Give every node ` +
        `${formatBytes(estimate(AMPLE_MEMORY))}, and restart Marmot`;
    this.hold(
      { installed: getInstalled(), measure, bytes },
      `Cannot publish the changes of this node: the table ${shorten(log.shape.table)} has a row of ` +
        `${formatBytes(bytes)}, ${cause}.`,
    );
  }

  /**
   * Returns the change that a device publishes for an entry.
   * @throws OversizedRowError
   */
  fit(change: Change, shape: LogShape): Change {
    if (fits(change.values)) return change;
    const { db, getInstalled } = this.options;
    const installed = getInstalled();
    if (schemaVersion(db) !== installed.version) throw new BusyError("the schema is changing");
    const table = installed.captured.get(fold(shape.table));
    const finder = table && new RowFinder(db, table, installed.schema.encoding);
    const key = change.op === OP_DELETE ? change.values : shape.key.map((column) => change.values[column]!);
    // The size is read first, so that a concurrent change ends the hold.
    const measure = () => finder?.measure(key);
    const [bytes, row] = [measure(), finder?.read(key)];
    const fitted = fits(key) ? replaceLargeValues(change, shape, row) : this.omitByKey(change, shape, key, row);
    if (fitted !== undefined && fits(fitted.values)) return fitted;
    const shownKey = fits(key) ? `, with the key ${shorten(key.map(toDisplayValue).join(", "))}` : "";
    const remedy = row === undefined
      ? "Its key is too large even for a delete, which this node can therefore publish only as a full member."
      : "Delete or shrink that row, and Marmot publishes the other writes.";
    const reason = `Cannot publish the changes of this device: ${OVERSIZED_ROW}. It is in the table ` +
      `${shorten(shape.table)}${shownKey}. ${remedy}`;
    return this.hold({ installed, measure, bytes }, reason);
  }

  private hold(row: HeldRow, reason: string): never {
    this.held = row;
    this.condition.raise(reason, {}, "changes_held");
    throw new OversizedRowError(reason);
  }

  /** In a table without a primary key, the whole row is its key. Such an entry can only be emptied. */
  private omitByKey(change: Change, shape: LogShape, key: Row, row: Row | undefined): Change | undefined {
    if (row !== undefined) return undefined;
    const { op, seq, stamp } = change;
    const digest = sha256Hex(encodeFrame([{ ...shape, changes: [{ op: OP_DELETE, seq: 0, stamp: 0n, values: key }] }]));
    if (op !== OP_DELETE) this.omittedKeys.add(digest);
    // The other nodes have a row that this node has not inserted.
    if (!this.omittedKeys.has(digest)) return undefined;
    const values = shape.columns.map(() => null);
    return { op: OP_UPDATE, seq, stamp, values, patch: KEEP.repeat(values.length) };
  }
}

type Row = readonly SqlValue[];

function fits(values: Row): boolean {
  return estimateBytes(values) <= MAX_ROW_BYTES;
}

function shorten(text: string): string {
  return text.slice(0, MAX_SHOWN_LENGTH);
}

/**
 * Gives a change the row's current values where they are smaller. Later entries set them anyway. If the row is gone, the
 * change is withdrawn, so that it only displaces the rows that it has displaced here.
 */
function replaceLargeValues(change: Change, { key }: LogShape, row: Row | undefined): Change {
  const values = change.values.map((value, column) => {
    const [bytes, current] = [estimateBytes([value]), row?.[column] ?? null];
    return bytes >= MIN_REPLACED_BYTES && !key.includes(column) && estimateBytes([current]) < bytes ? current : value;
  });
  if (row !== undefined) return { ...change, values };
  const { seq, stamp, patch } = change;
  return { op: OP_UPDATE, seq, stamp, values, isWithdrawn: true, ...patch && { patch: KEEP.repeat(patch.length) } };
}
