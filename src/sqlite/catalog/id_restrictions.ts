/**
 * Finds the parts of a schema that accept only certain IDs. With AUTOINCREMENT, IDs have gaps and are never reused, so
 * these would reject inserts that work without it.
 */
import { listTriggersOf, PREFIX, type Schema, type Table } from "./introspect.ts";
import { findInputs, listConstraints } from "./merge_rules.ts";
import { fold } from "../driver/quote.ts";
import { tokenize } from "./sql_scanner.ts";

/** A statement can also read and set an INTEGER PRIMARY KEY through these aliases. */
export const ROWID_NAMES = ["rowid", "oid", "_rowid_"];
/** The patterns match an expression's tokens, with KEY for the key and without parentheses. */
const SINGLE_ID = /^(KEY (==?|is|in) \d+|\d+ (==?|is) KEY)$/;
/** Conditions that a larger, unused ID also satisfies. */
const ANY_NEW_ID = /^(KEY >=? \d+|KEY is not null|(\S+ is null or )?(KEY (<>|!=) \S+|\S+ (<>|!=) KEY))$/;
/** A whole condition of a trigger that selects the rows other than the new one. Its result is the same for any new ID. */
const OTHER_ROWS = new RegExp(
  String
    .raw`(?<= (where|and|or|\() )((\S+ \. )?KEY (<>|!=|is not) new \. KEY|new \. KEY (<>|!=|is not) (\S+ \. )?KEY)` +
    String.raw`(?= (and|or|limit|\)|;) )`,
  "g",
);

/** Returns true if a CHECK constraint allows only one ID. Every node then means the same row by it. */
export function hasSingleId(table: Table): boolean {
  return listKeyChecks(table).some((check) => SINGLE_ID.test(check));
}

/** Describes the constraint or trigger that may reject an ID, if there is one. */
export function describeIdRestriction(table: Table, schema: Schema): string | undefined {
  if (listKeyChecks(table).some((check) => !ANY_NEW_ID.test(check))) return "a CHECK constraint restricts its IDs";
  const rejecting = listTriggersOf(schema, table.name).find((trigger) => {
    if (trigger.name.startsWith(PREFIX)) return false;
    const tokens = tokenizeWithKey(trigger.sql, table);
    const isOnInsert = tokens.slice(0, tokens.indexOf("on")).includes("insert");
    return isOnInsert && tokens.includes("raise") && tokens.join(" ").replace(OTHER_ROWS, "").includes("new . KEY");
  });
  return rejecting && `trigger ${rejecting.name} may reject an ID`;
}

/** Returns the CHECK expressions that read the key, directly or through a generated column. */
function listKeyChecks(table: Table): string[] {
  if (!/\bCHECK\b/i.test(table.sql)) return [];
  return listConstraints(table).filter(({ isCheck }) => isCheck).flatMap(({ body }) => {
    const tokens = tokenizeWithKey(body, table);
    const readsKey = tokens.includes("KEY") || findInputs(table, body).includes(fold(table.key[0]!));
    return readsKey ? tokens.filter((token) => token !== "(" && token !== ")").join(" ") : [];
  });
}

function tokenizeWithKey(sql: string, { key, columns }: Table): string[] {
  const names = [fold(key[0]!), ...ROWID_NAMES.filter((name) => !columns.map(fold).includes(name))];
  return tokenize(sql).map((token) => names.includes(token) ? "KEY" : token);
}
