/** Performs an ON DELETE action as an ordinary application write, which fires triggers and is captured. */
import type { Database } from "../../core/database_interface.ts";
import type { SqlValue } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { findChildren, type Link, nameRow } from "../catalog/foreign_keys.ts";
import { RowFinder } from "../catalog/table_reader.ts";
import { id } from "../driver/quote.ts";
import { placeholder, toDriver } from "../driver/values.ts";

export interface Child {
  readonly link: Link;
  readonly key: readonly SqlValue[];
  readonly parentKey: readonly SqlValue[];
}

/** Returns the child's row, unless it has moved on or its parent has returned. */
export function readOrphan(db: Database, { link, key, parentKey }: Child): readonly SqlValue[] | undefined {
  const { parent, child, columns, encoding } = link;
  const row = new RowFinder(db, child, encoding).read(key);
  const hasMoved = nameRow(parent, columns.map((column) => row?.[column] ?? null)) !== nameRow(parent, parentKey);
  return hasMoved || new RowFinder(db, parent, encoding).read(parentKey) !== undefined ? undefined : row;
}

/** Returns true if the action could change further rows. Those may be older than the parent's delete. */
export function reachesOthers(db: Database, { link, key }: Child, row: readonly SqlValue[], links: Link[]): boolean {
  // Such a key can match several rows. A counted table also logs a move as an insert.
  if (key.includes(null) || isCounted(link.child)) return true;
  return link.onDelete === "CASCADE" && links.filter(({ parent }) => parent.name === link.child.name)
    .some((next) => findChildren(db, next, [next.parentColumns.map((column) => row[column]!)]).length > 0);
}

export function performAction(db: Database, { link: { child, columns, encoding, onDelete }, key }: Child): void {
  const terms = child.key.map((column, i) =>
    `${id(column)}${child.keyCollates[i]!} IS ${placeholder(key[i]!, encoding)}`
  );
  const assignments = columns.map((column) => `${id(child.columns[column]!)} = NULL`);
  const table = `main.${id(child.name)}`;
  const action = onDelete === "CASCADE" ? `DELETE FROM ${table}` : `UPDATE ${table} SET ${assignments.join(", ")}`;
  db.prepare(`${action} WHERE ${terms.join(" AND ")}`).run(...key.map((value) => toDriver(value, encoding)));
}
