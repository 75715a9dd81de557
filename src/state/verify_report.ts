/** What the last comparison of all nodes' tables found, as a node keeps it beside its database. */
import { join } from "node:path";
import { type NodePlace, readIfThere } from "./data_directory.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";

/** Of the last one that came to its end, on whichever node it began. */
export interface LastVerified {
  /** ISO 8601 */
  readonly finished: string;
  readonly rows: number;
  readonly differences: number;
  /** nodes that did not answer; older ones don't say */
  readonly silent?: number;
}

export interface DifferingRow {
  readonly table: string;
  /** column → value */
  readonly key: Readonly<Record<string, unknown>>;
  /** by node id: nodes with the same text have the same row; "missing" where there is none */
  readonly nodes: Readonly<Record<string, string>>;
}

export interface UncomparedTable {
  readonly table: string;
  readonly reason: string;
}

/** What `marmot verify --json` prints. */
export interface VerifyReport {
  /** whether all was compared, with all nodes, and is equal */
  readonly isEqual: boolean;
  /** ISO 8601; null while it goes on */
  readonly finished: string | null;
  /** why it did not come to its end */
  readonly failure: string | null;
  /** those that there are, and their place: machine and file */
  readonly nodes: readonly { readonly id: string; readonly name: string }[];
  /** ids of those that did not answer */
  readonly silent: readonly string[];
  /** the table that is compared now */
  readonly table: string | null;
  readonly tables: number;
  readonly rows: number;
  readonly differences: number;
  /** the first 1,000 of them */
  readonly differing: readonly DifferingRow[];
  /** tables in which so many rows differ that the rest was not compared */
  readonly unfinished: readonly string[];
  /** rows that were published again by the node that decides */
  readonly published: number;
  /** where a table could not be compared, which is no difference */
  readonly skipped: readonly { readonly table: string; readonly node: string; readonly reason: string }[];
  /** Every table that was not compared completely with another node. Absent in reports of older nodes. */
  readonly notCompared?: readonly UncomparedTable[];
  /** tables in which one node alone has other rows, which no trigger saw, or which are damaged */
  readonly settled: readonly { readonly table: string; readonly node: string }[];
}

export interface KeptVerified {
  readonly last?: LastVerified | undefined;
  /** of the request that came last */
  readonly asked?: { readonly request: string; readonly report: VerifyReport } | undefined;
}

const fileOf = ({ folder }: Pick<NodePlace, "folder">) => join(folder, "verify.json");

export function readVerified(place: Pick<NodePlace, "folder">): KeptVerified {
  const text = readIfThere(fileOf(place));
  try {
    return text === undefined ? {} : JSON.parse(text) as KeptVerified;
  } catch {
    // a power cut left half of it: the next one writes it again
    return {};
  }
}

export function keepVerified(place: Pick<NodePlace, "folder">, kept: KeptVerified): void {
  writeFileAtomic(fileOf(place), JSON.stringify(kept));
}
