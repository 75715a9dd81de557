/**
 * Replicates the labels of a database: the letter case of its names, and its application ID. Schema comparisons ignore
 * labels, because nodes can differ in them without any migration. A label therefore travels only once an application
 * has changed it. See docs/internals/schema.md#labels.
 */
import type { Database } from "../../core/database_interface.ts";
import { rememberLast } from "../../core/maps.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { tokenize } from "../catalog/sql_scanner.ts";
import { fold } from "../driver/quote.ts";
import { parseTable } from "./normalize.ts";
import { objectKey, type SchemaObject } from "./schema_objects.ts";
import type { SchemaState } from "./three_way_merge.ts";
import { readApplicationId } from "./user_version.ts";

/** The metadata key of the labels as they were before the application's unpublished changes. */
const SETTLED_KEY = "settled labels";
const DIGEST_DIGITS = 16;
/** The key of the application ID, whose value is in decimal. */
export const APPLICATION_ID = "application_id";

/** Stored as JSON. The keys of tables and columns consist of their stable IDs, so they survive a rename. */
export type Labels = Readonly<Record<string, string>>;

/** The label of a name. For a view or a trigger, the value is a digest of all its words. */
export interface Spelling {
  readonly key: string;
  readonly value: string;
  readonly object: SchemaObject;
  readonly isColumn?: boolean;
}

export function listSpellings({ objects, names }: SchemaState): Spelling[] {
  return objects.flatMap((object): Spelling[] => {
    if (object.type === "index") return [{ key: objectKey(object), value: object.name, object }];
    if (object.type !== "table") {
      const words = JSON.stringify(tokenize(object.sql, (word) => word));
      return [{ key: objectKey(object), value: sha256Hex(words).slice(0, DIGEST_DIGITS), object }];
    }
    const ids = names[fold(object.name)];
    if (ids === undefined) return [];
    const columns = Array.from(parseTable(object.sql).columns, ([column, { name }]) => {
      return { key: `column ${ids.id} ${ids.columns[column]}`, value: name, object, isColumn: true };
    });
    return [{ key: `table ${ids.id}`, value: object.name, object }, ...columns];
  });
}

export function listLabels(state: SchemaState, applicationId: number | string): Labels {
  return Object.fromEntries(listLabelEntries(state, applicationId));
}

function listLabelEntries(state: SchemaState, applicationId: number | string): (readonly [string, string])[] {
  const spellings = listSpellings(state).map(({ key, value }) => [key, value] as const);
  return [...spellings, [APPLICATION_ID, String(applicationId)]];
}

export function selectLabels(labels: Labels, isSelected: (key: string, value: string) => boolean): Labels {
  return Object.fromEntries(Object.entries(labels).filter(([key, value]) => isSelected(key, value)));
}

const parseLabels = rememberLast<Labels>(JSON.parse);

/** Returns undefined before the node's first cluster schema, and for a database of version 0.13. */
export function readSettledLabels(db: Database): Labels | undefined {
  const text = readMetadata(db, SETTLED_KEY);
  return text === undefined ? undefined : parseLabels(text);
}

export function writeSettledLabels(db: Database, labels: Labels): void {
  writeMetadata(db, SETTLED_KEY, JSON.stringify(labels));
}

/** Returns the labels that the application has changed, and that the cluster does not have yet. */
export function readRelabeled(db: Database, local: SchemaState): Labels {
  const settled = readSettledLabels(db);
  if (settled === undefined) return {};
  const labels = listLabelEntries(local, readApplicationId(db));
  return Object.fromEntries(labels.filter(([key, value]) => (settled[key] ?? value) !== value));
}
