/** Checks a schema record, from the registry or from an image's manifest, before any of its text reaches SQLite. */
import { TextCache } from "../../core/maps.ts";
import { checkDefinition, describeName, isLiteral, RejectedInputError } from "../catalog/statement_check.ts";
import { APPLICATION_ID } from "./labels.ts";
import { MAX_CACHED_CHARACTERS } from "./normalize.ts";

type Fields = Readonly<Record<string, unknown>>;

/** Each version of a record repeats the definitions that have not changed. */
const checkedDefinitions = new TextCache<true>(MAX_CACHED_CHARACTERS);

export function isFields(value: unknown): value is Fields {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

export function isText(value: unknown): value is string {
  return typeof value === "string";
}

export function isListOf(value: unknown, isItem: (item: unknown) => boolean): boolean {
  return Array.isArray(value) && value.every(isItem);
}

function isMapOf(value: unknown, isItem: (item: unknown) => boolean): boolean {
  return isFields(value) && Object.values(value).every(isItem);
}

/** The limit leaves room for later versions, which a number near 2^53 would not. */
export function isVersion(value: unknown): value is number {
  return typeof value === "number" && Number.isInteger(value) && value >= 0 && value <= 2 ** 48;
}

export function requireField(name: string, isValid: boolean): void {
  if (!isValid) throw new RejectedInputError(`its field "${name}" is malformed`);
}

/** Checks the objects and their IDs. @throws RejectedInputError */
export function checkSchemaState(state: unknown): asserts state is Fields {
  if (!isFields(state)) throw new RejectedInputError("it has no schema");
  const isObject = (one: unknown) => isFields(one) && [one.type, one.name, one.table, one.sql].every(isText);
  requireField("objects", isListOf(state.objects, isObject));
  requireField("names", isMapOf(state.names, (one) => isFields(one) && isText(one.id) && isMapOf(one.columns, isText)));
  for (const { type, name, sql } of state.objects as Record<"type" | "name" | "sql", string>[]) {
    checkedDefinitions.get(JSON.stringify([type, name, sql]), () => {
      checkDefinition({ type, name, sql });
      return true;
    });
  }
}

/** Unknown fields are allowed, because a later release may add some. @throws RejectedInputError */
export function checkSchemaRecord(record: unknown): void {
  checkSchemaState(record);
  requireField("version", isVersion(record.version));
  for (const name of ["userVersionLowered", "decided", "streamed"]) requireField(name, isVersion(record[name] ?? 0));
  const userVersion = record.userVersion ?? 0;
  requireField("userVersion", typeof userVersion === "number" && userVersion === (userVersion | 0));
  const labels = record.labels ?? {};
  requireField("labels", isMapOf(labels, isText) && isInt32Text((labels as Fields)[APPLICATION_ID] ?? "0"));
  requireField("dropped", isListOf(record.dropped, (one) => isFields(one) && isText(one.id) && isText(one.name)));
  requireField("formerly", record.formerly === undefined || isFormerSchema(record.formerly));
  requireField("fills", isFields(record.fills));
  if (!isMapOf(record.fills, isLiteral)) throw new RejectedInputError("a column's fill value is not one literal");
  requireField("ledgers", isFields(record.ledgers));
  for (const [table, history] of Object.entries(record.ledgers as Fields)) {
    if (isMigrationHistory(history)) continue;
    throw new RejectedInputError(`a row of the migration history ${describeName(table)} is not a list of literals`);
  }
}

function isInt32Text(value: unknown): boolean {
  return value === String(Number(value) | 0);
}

function isMigrationHistory(history: unknown): boolean {
  if (!isFields(history) || !isListOf(history.columns, isText)) return false;
  const { length } = history.columns as string[];
  return isListOf(history.rows, (row) => isListOf(row, isLiteral) && (row as string[]).length === length);
}

function isFormerSchema(former: unknown): boolean {
  const isRow = (row: unknown) =>
    isListOf(row, (value) => value === null || isText(value)) && isText((row as unknown[])[0]);
  return isFields(former) && isListOf(former.objects ?? [], isText) &&
    [former.tables, former.columns, former.fingerprints].every((rows) => isListOf(rows, isRow));
}
