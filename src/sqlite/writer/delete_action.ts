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
}

export interface ActionWrite extends Child {
  readonly before: readonly SqlValue[];
  /** Undefined if the row is deleted. */
  readonly after: readonly SqlValue[] | undefined;
}

/**
 * Returns the writes for a child and its descendants. SQLite could cascade by itself, but would not name the rows. The
 * result is empty if the child has a parent, or if another foreign key forbids the action.
 */
export function planAction(
  db: Database,
  first: Child,
  parentKey: readonly SqlValue[],
  links: readonly Link[],
): ActionWrite[] {
  const { parent, child, columns, encoding } = first.link;
  const row = new RowFinder(db, child, encoding).read(first.key);
  const hasMoved = nameRow(parent, columns.map((column) => row?.[column] ?? null)) !== nameRow(parent, parentKey);
  if (hasMoved || new RowFinder(db, parent, encoding).read(parentKey) !== undefined) return [];
  const [queue, deletes, updates] = [[first], new Map<string, ActionWrite>(), [] as ActionWrite[]];
  for (const { link, key } of queue) {
    // Such a key can match further rows.
    if (key.includes(null) && !isCounted(link.child)) return [];
    const [name, before] = [nameRow(link.child, key), new RowFinder(db, link.child, encoding).read(key)!];
    if (link.onDelete !== "CASCADE") {
      updates.push({ link, key, before, after: before.map((value, i) => link.columns.includes(i) ? null : value) });
    } else if (!deletes.has(name)) {
      deletes.set(name, { link, key, before, after: undefined });
      for (const next of links.filter(({ parent }) => parent.name === link.child.name)) {
        const values = next.parentColumns.map((column) => before[column]!);
        for (const { key } of findChildren(db, next, [values])) queue.push({ link: next, key });
      }
    }
  }
  const kept = updates.filter(({ link, key }) => !deletes.has(nameRow(link.child, key)));
  return kept.every(({ link }) => link.onDelete === "SET NULL") ? [...kept, ...deletes.values()] : [];
}

export function performWrite(db: Database, { link: { child, columns, encoding }, key, after }: ActionWrite): void {
  const terms = child.key.map((column, i) =>
    `${id(column)}${child.keyCollates[i]!} IS ${placeholder(key[i]!, encoding)}`
  );
  const assignments = columns.map((column) => `${id(child.columns[column]!)} = NULL`);
  const table = `main.${id(child.name)}`;
  const action = after === undefined ? `DELETE FROM ${table}` : `UPDATE ${table} SET ${assignments.join(", ")}`;
  db.prepare(`${action} WHERE ${terms.join(" AND ")}`).run(...key.map((value) => toDriver(value, encoding)));
}
