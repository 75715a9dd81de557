/**
 * Decides when the cluster may use a feature that the previous release lacks. CONTRIBUTING.md explains how to add a gate,
 * and when to delete it.
 */
import { type Role, selectTrusted } from "../core/roles.ts";

/** What this release can do and the previous one cannot. Each name has a comment that says what waits for it. */
const FEATURES = [
  // A holder records a request's files before it publishes the rows, for a successor to complete or undo.
  "request-records",
  // Equal rows that several nodes insert into a table without a key add up, and updates of UNIQUE columns merge.
  "merge-2",
] as const satisfies readonly string[];

/** The previous release checks these names, and would take a node without them for an older one. */
const FORMER_FEATURES = [
  "keyless",
  "merge",
  "sum",
  "messages-5",
  "virtual-tables",
  "triggered-tables",
  "all-names",
  "files-2",
  "messages-6",
  "shrink-survivor",
  "messages-7",
  "leaving",
  "leaving-shrink",
  "maintenance",
  "schema-images",
  "id-origins",
  "store-report",
  "expiry",
  "computed-indexes",
  "roles",
] as const;

export type Feature = typeof FEATURES[number];

export const REPORTED_FEATURES: readonly string[] = [...FORMER_FEATURES, ...FEATURES];

/** The part of a directory entry that says what a node can do. */
interface NodeFeatures {
  readonly name: string;
  readonly role?: Role | undefined;
  readonly features?: readonly string[] | undefined;
}

/** Returns the names of the full members whose version lacks a feature. A reader or a device cannot delay it. */
export function listNodesWithout(feature: Feature, nodes: readonly NodeFeatures[]): string[] {
  return selectTrusted(nodes).filter(({ features }) => !features?.includes(feature)).map(({ name }) => name);
}
