/**
 * Merges concurrent schema changes from two nodes. Each table, column, constraint, index, view and trigger is merged
 * separately. A change made by only one node is kept. If both nodes changed the same item, the first node wins.
 */
import { fold, id } from "../driver/quote.ts";
import type { Names } from "./stable_ids.ts";
import { meaningsOf, nameOf, type SchemaObject } from "./schema_objects.ts";
import { isVirtualTable, type Part, readTable } from "./normalize.ts";
import { renameColumns, Trial } from "./scratch_database.ts";

/** A schema and the stable IDs of its tables and columns. */
export interface SchemaState {
  readonly objects: readonly SchemaObject[];
  readonly names: Names;
}

/** The definition of an object, column or constraint, in normalized form and as written. */
interface Piece {
  readonly meaning: string;
  readonly text: string;
}

/**
 * Merges two schemas that were both derived from `base`.
 * @throws Error if SQLite rejects the combined renames, for example because both sides chose the same name.
 */
export function mergeSchemas(base: SchemaState, first: SchemaState, second: SchemaState): SchemaState {
  const final = finalNames(base, first, second);
  const [was, one, other] = [base, first, second].map((state) => called(state, final)) as [
    SchemaState,
    SchemaState,
    SchemaState,
  ];
  const [before, there, here] = [was, one, other].map(({ objects }) => {
    const meanings = meaningsOf(objects);
    return new Map(objects.map((object): [string, Piece] => {
      return [nameOf(object), { meaning: meanings.get(nameOf(object))!, text: object.sql }];
    }));
  }) as [Map<string, Piece>, Map<string, Piece>, Map<string, Piece>];
  const all = new Map([...other.objects, ...one.objects].map((object) => [nameOf(object), object]));
  const objects = [...merged(before, there, here)].map(([name, { text }]): SchemaObject => {
    const [f, s, b] = [there.get(name), here.get(name), before.get(name)];
    const object = all.get(name)!;
    const isBoth = f !== undefined && s !== undefined && f.meaning !== s.meaning && f.meaning !== b?.meaning &&
      s.meaning !== b?.meaning;
    if (!isBoth || object.type !== "table" || isVirtualTable(f.text) || isVirtualTable(s.text)) {
      return { ...object, sql: text };
    }
    return { ...object, sql: mergeTable(object.name, b?.text, f.text, s.text) };
  });
  const names = Object.fromEntries(
    objects.filter(({ type }) => type === "table").map(({ name, sql }) => {
      const [f, s] = [one.names[fold(name)], other.names[fold(name)]];
      const columns = [...readTable(sql).columns.keys()].map((column) => [
        column,
        f?.columns[column] ?? s!.columns[column]!,
      ]);
      return [fold(name), { id: (f ?? s)!.id, columns: Object.fromEntries(columns) }];
    }),
  );
  return { objects, names };
}

/**
 * Merges definitions by name. A change on one side is kept, and `first` wins if both sides changed a definition. If one
 * side dropped a definition and the other changed it, the changed definition is kept.
 */
function merged(
  base: ReadonlyMap<string, Piece>,
  first: ReadonlyMap<string, Piece>,
  second: ReadonlyMap<string, Piece>,
): Map<string, Piece> {
  const result = new Map<string, Piece>();
  for (const name of new Set([...first.keys(), ...second.keys()])) {
    const [b, f, s] = [base.get(name), first.get(name), second.get(name)];
    const dropped = s?.meaning === b?.meaning ? undefined : s;
    const chosen = f?.meaning === b?.meaning ? s : f ?? dropped;
    if (chosen !== undefined) result.set(name, chosen);
  }
  return result;
}

function mergeTable(name: string, base: string | undefined, first: string, second: string): string {
  const texts = [base, first, second].map((sql) => sql === undefined ? undefined : readTable(sql));
  const part = (of: "columns" | "constraints") => {
    const [b, f, s] = texts.map((text) => pieces(text?.[of] ?? new Map())) as [
      Map<string, Piece>,
      Map<string, Piece>,
      Map<string, Piece>,
    ];
    return [...merged(b, f, s).values()].map(({ text }) => text);
  };
  const [was, one, other] = texts.map((text) => text?.options);
  const options = one!.words.join() === was?.words.join() ? other! : one!;
  return `CREATE TABLE ${id(name)} (${[...part("columns"), ...part("constraints")].join(", ")}) ${options.text}`.trim();
}

function pieces(parts: ReadonlyMap<string, Part>): Map<string, Piece> {
  return new Map([...parts].map(([name, { words, text }]): [string, Piece] => {
    return [name, { meaning: words.slice(1).join("\n"), text }];
  }));
}

/** Maps each stable ID to its table or column name after the merge. A rename in `first` overrides one in `second`. */
function finalNames(base: SchemaState, first: SchemaState, second: SchemaState): ReadonlyMap<string, string> {
  const [was, one, other] = [base, first, second].map(namesById) as [
    Map<string, string>,
    Map<string, string>,
    Map<string, string>,
  ];
  return new Map([...was.keys(), ...one.keys(), ...other.keys()].map((key) => {
    const [b, f, s] = [was.get(key), one.get(key), other.get(key)];
    const isKept = f === undefined || (b !== undefined && fold(f) === fold(b));
    return [key, (isKept ? s ?? f ?? b : f)!];
  }));
}

function namesById({ objects, names }: SchemaState): Map<string, string> {
  return new Map(
    objects.filter(({ type }) => type === "table").flatMap(({ name, sql }) => {
      const { id, columns } = names[fold(name)]!;
      const parts = readTable(sql).columns;
      return [
        [id, name] as const,
        ...Object.entries(columns).map(([column, of]) => [of, parts.get(column)!.name] as const),
      ];
    }),
  );
}

/** Renames a schema's tables and columns to their merged names. SQLite rewrites the references to them. */
function called({ objects, names }: SchemaState, final: ReadonlyMap<string, string>): SchemaState {
  const isSame = Object.entries(names).every(([name, { id, columns }]) =>
    fold(final.get(id)!) === name &&
    Object.entries(columns).every(([column, columnId]) => fold(final.get(columnId)!) === column)
  );
  if (isSame) return { objects, names };
  using trial = new Trial(objects);
  for (const [name, { columns }] of Object.entries(names)) {
    const renames = Object.entries(columns).map(([column, columnId]) => [column, final.get(columnId)!] as const);
    trial.do(...renameColumns(name, renames, trial.table(name)));
  }
  trial.renameTables(Object.entries(names).map(([name, table]) => [name, final.get(table.id)!]));
  const renamed = Object.values(names).map(({ id, columns }) => {
    const ids = Object.values(columns).map((columnId) => [fold(final.get(columnId)!), columnId]);
    return [fold(final.get(id)!), { id, columns: Object.fromEntries(ids) }];
  });
  return { objects: trial.objects, names: Object.fromEntries(renamed) };
}
