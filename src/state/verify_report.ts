/** Defines verification reports and stores the latest ones in verify.json in the data directory. */
import { join } from "node:path";
import { readReportFile } from "../runtime/files.ts";
import type { Inclusion } from "../sqlite/metadata/included_tables.ts";
import type { NodePlace } from "./data_directory.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

/** A summary of the last completed verification, regardless of which node started it. */
export interface LastVerified {
  /** The completion time in ISO 8601 format. */
  readonly finished: string;
  readonly rows: number;
  readonly differences: number;
  /** The number of nodes that did not respond. Absent in summaries from older versions. */
  readonly silent?: number;
  /** The names of those among them that were running. Absent if there are none. */
  readonly unanswered?: readonly string[];
  /** The orphaned rows on the verifying node. Absent if they have never been checked. */
  readonly orphans?: readonly OrphanedRows[] | undefined;
}

/** The rows of one foreign key that refer to missing rows. */
export interface OrphanedRows {
  readonly table: string;
  readonly columns: readonly string[];
  readonly parent: string;
  readonly rows: number;
  /** SQL that performs the declared ON DELETE action or, if there is none, selects the rows. */
  readonly sql: string;
}

export interface DifferingRow {
  readonly table: string;
  /** The primary key values by column name. */
  readonly key: Readonly<Record<string, unknown>>;
  /** The row's digest by node ID, or "missing" if the node lacks the row. Equal digests mean equal rows. */
  readonly nodes: Readonly<Record<string, string>>;
}

export interface UncomparedTable {
  readonly table: string;
  readonly reason: string;
}

/** The output of `marmot verify --json`. */
export interface VerifyReport {
  /** True if verification finished, every node responded, no table was incomplete and no differences were found. */
  readonly isEqual: boolean;
  /** The completion time in ISO 8601 format, or null while verification is running. */
  readonly finished: string | null;
  /** The reason if verification failed to complete. */
  readonly failure: string | null;
  /** The cluster's nodes. Each name consists of the host and the database path. */
  readonly nodes: readonly { readonly id: string; readonly name: string }[];
  /** The IDs of the nodes that did not respond. */
  readonly silent: readonly string[];
  /** The table that is currently being compared. */
  readonly table: string | null;
  readonly tables: number;
  readonly rows: number;
  readonly differences: number;
  /** The first 1,000 differing rows. */
  readonly differing: readonly DifferingRow[];
  /** Tables whose comparison was stopped early because too many rows differ. */
  readonly unfinished: readonly string[];
  /** The number of rows that the authoritative node republished during a repair. */
  readonly published: number;
  /** Tables that could not be compared on a node. They do not count as differences. */
  readonly skipped: readonly { readonly table: string; readonly node: string; readonly reason: string }[];
  /** Every table that was not compared completely with another node. Absent in reports of older nodes. */
  readonly notCompared?: readonly UncomparedTable[];
  /** Tables that differ on only one node, because of writes that bypassed the triggers or because of corruption. */
  readonly settled: readonly { readonly table: string; readonly node: string }[];
  /** The orphaned rows on this node. They do not count as differences. Absent if they were not checked. */
  readonly orphans?: readonly OrphanedRows[] | undefined;
  /** The reason why orphaned rows were not checked. */
  readonly orphansSkipped?: string | undefined;
}

/** A table that differed between nodes when it was last compared. */
export interface DifferingTable {
  readonly table: string;
  readonly rows: number;
}

/** The contents of verify.json. */
export interface VerifyFile {
  readonly last?: LastVerified | undefined;
  /** Includes the results of verifications of a single table. Absent if the last verifying node was older. */
  readonly differingTables?: readonly DifferingTable[] | undefined;
  /** The IDs of the inclusions whose tables this node has since compared with all other nodes. */
  readonly comparedInclusions?: readonly string[] | undefined;
  /** The most recent verification request and its report. */
  readonly asked?: { readonly request: string; readonly report: VerifyReport } | undefined;
}

const verifyFilePath = ({ folder }: Pick<NodePlace, "folder">) => join(folder, "verify.json");

export function readVerifyFile(place: Pick<NodePlace, "folder">): VerifyFile {
  return readReportFile<VerifyFile>(verifyFilePath(place)) ?? {};
}

export function writeVerifyFile(place: Pick<NodePlace, "folder">, contents: VerifyFile): void {
  writeFileAtomic(verifyFilePath(place), JSON.stringify(contents));
}

/** Returns the renamed and formerly excluded tables that have not been compared with all other nodes. */
export function findUncomparedInclusions(file: VerifyFile, inclusions: readonly Inclusion[]): Inclusion[] {
  return inclusions.filter(({ id }) => !file.comparedInclusions?.includes(id));
}
