/** Recognizes, by their names, tables and constraints that need coordination between nodes to work correctly. */
import type { ForeignKey } from "../sqlite/catalog/foreign_keys.ts";
import type { Table } from "../sqlite/catalog/introspect.ts";
import { fold, unquote } from "../sqlite/driver/quote.ts";
import { formatCommand, formatCount, quoteShellWord } from "../core/format.ts";
import type { ContestedColumn } from "../sqlite/metadata/contested_columns.ts";
import type { FindingItem } from "./findings.ts";

/** A library's name, a pattern for its tables and, where that pattern is a common word, columns that must exist. */
const QUEUES: readonly (readonly [name: string, table: RegExp, ...columns: string[]])[] = [
  ["huey", /^(task|schedule)$/, "queue", "data"],
  ["huey", /^kv$/, "queue", "key"],
  ["Solid Queue", /^solid_queue_/],
  ["Delayed Job", /^delayed_jobs$/],
  ["Django Q", /^django_q_(ormq|schedule)$/],
  ["Django Tasks", /^django_tasks_database_|^background_task$/],
  ["Celery", /^kombu_message$|^django_celery_beat_periodictask$/],
  ["APScheduler", /^apscheduler_jobs$|^django_apscheduler_djangojob$/],
  ["Laravel", /^jobs$/, "queue", "reserved_at"],
  ["Symfony Messenger", /^messenger_messages$/],
  ["MediaWiki", /(^|_)job$/, "job_cmd"],
  ["Oban", /^oban_(jobs|peers)$/],
  ["River", /^river_(job|leader)$/],
  ["goqite", /^goqite$/],
  ["Quartz", /^qrtz_(triggers|locks)$/],
];
const LOCK_TABLE = /(^|_)(locks?|mutex(es)?|semaphores?)$|^shedlock$/;
const QUEUE_TABLE = /(^|_)(jobs?|tasks?|queue|outbox)$/;
const CLAIM_COLUMN = /^(locked|claimed|reserved|leased)_(at|by|until)$/;

/** Column names that suggest "the highest value so far, plus one". */
const COUNTER_COLUMN =
  /(^|_)(number|num|no|nr|index|idx|iid|position|pos|rank|order|ordinal|seq|sequence|serial|counter|version|revision)$/;
/** These documents are numbered consecutively even if the number is stored as text. */
const DOCUMENT_NUMBER = /(invoice|order|ticket|receipt)s?_(number|num|no|nr)$/;
const SLUG_COLUMN = /(^|_)(slug|permalink)$/;
/** Column names that suggest "the stored value, plus or minus something". */
const TALLY_COLUMN = /(^|_)(count|counter|views|hits|likes|votes|downloads|balance|stock)$|^num_/;
/** Synapse numbers these in memory, also where SQLite could assign them. */
const STREAM_COLUMN = /^stream_(id|ordering)$/;

/** Matches updated_at, post_modified_gmt, updated_unix, last_update and mtime, but not updated_by. */
const LAST_MODIFIED_COLUMN =
  /(^|_)((updated|modified|changed|edited)(_(at|on|time|date|ts|unix|gmt|utc))?|last_update|update_(time|date)|mtime)$/;

export function isLastModifiedColumn(name: string): boolean {
  return LAST_MODIFIED_COLUMN.test(toSnakeCase(name));
}

/** Describes the table if it appears to be a job queue or to hold locks. */
export function recognizeQueue(table: Table): string | undefined {
  const [name, columns] = [toSnakeCase(table.name), table.columns.map(toSnakeCase)];
  const known = QUEUES.find(([, pattern, ...required]) =>
    pattern.test(name) && required.every((column) => columns.includes(column))
  );
  if (known !== undefined) return `${known[0]} job queue`;
  if (LOCK_TABLE.test(name)) return "locks, judging by its name";
  const isClaimed = QUEUE_TABLE.test(name) && columns.some((column) => CLAIM_COLUMN.test(column));
  return isClaimed ? "job queue, judging by its columns" : undefined;
}

/**
 * Describes the table's keys and UNIQUE constraints that appear to contain a number that the application counts up, or a
 * slug that it makes unique by looking at the existing rows.
 * @param foreignKeys the table's foreign keys, whose columns are copied from another row rather than counted
 */
export function findContendedKeys(table: Table, foreignKeys: readonly ForeignKey[]): string[] {
  const copied = new Set(foreignKeys.flatMap(({ columns }) => columns));
  const isContended = (column: string) => {
    const [name, index] = [toSnakeCase(column), table.columns.indexOf(column)];
    if (index < 0 || copied.has(fold(column))) return false;
    if (SLUG_COLUMN.test(name)) return true;
    if (DOCUMENT_NUMBER.test(name) || DOCUMENT_NUMBER.test(`${toSnakeCase(table.name)}_${name}`)) return true;
    return COUNTER_COLUMN.test(name) && isNumeric(table, column);
  };
  const keys = [
    {
      label: table.identity === "unique index" ? "UNIQUE" : "key",
      columns: table.assignedKey ? [] : getDeclaredKey(table),
    },
    ...table.uniques.map(({ terms }) => ({ label: "UNIQUE", columns: terms.map(({ sql }) => unquote(sql)) })),
  ];
  return keys.filter(({ columns }) => columns.some(isContended))
    .map(({ label, columns }) => `${label} (${columns.join(", ")})`);
}

/** A table without a constraint is identified by its rowid or by all of its columns, whose values may repeat. */
function getDeclaredKey({ identity, key }: Table): readonly string[] {
  return identity === "primary key" || identity === "unique index" ? key : [];
}

/** Describes an integer ID that the application appears to choose, so that ID partitions do not apply to it. */
export function recognizeApplicationIds(table: Table, foreignKeys: readonly ForeignKey[]): string | undefined {
  const copied = new Set(foreignKeys.flatMap(({ columns }) => columns));
  const isOwnNumber = (column: string) => isNumeric(table, column) && !copied.has(fold(column));
  const declared = getDeclaredKey(table);
  const stream = table.columns.find((column) => STREAM_COLUMN.test(fold(column)) && isOwnNumber(column));
  const isUnique = table.uniques.some(({ terms }) => terms.some(({ sql }) => unquote(sql) === stream));
  if (stream !== undefined && (isUnique || declared.includes(stream))) return `${stream} is a position in a stream`;
  const [key = "", ...others] = declared;
  const isOwnId = !table.assignedKey && others.length === 0 && fold(key) === "id" && isOwnNumber(key);
  return isOwnId && /\bid\W+\w*INT/i.test(table.sql)
    ? "its integer key is not an INTEGER PRIMARY KEY that SQLite assigns"
    : undefined;
}

/** Suggests no `--sum`, because neither the name nor the values show whether a column's changes may be added up. */
export function describeContested({ table, column, changes }: ContestedColumn, dbPath: string): FindingItem {
  const item = { table, detail: `${column} (${formatCount(changes, "time")})` };
  if (!isLastModifiedColumn(column)) return item;
  return {
    ...item,
    command: `${formatCommand("merge", dbPath)} ${quoteShellWord(table)} --max ${quoteShellWord(column)}`,
  };
}

/** Returns the columns that appear to be incremented in place, except the case-folded `summed` ones. */
export function findCounterColumns(table: Table, summed: readonly string[] = []): string[] {
  return table.columns.filter((column) =>
    TALLY_COLUMN.test(toSnakeCase(column)) && isNumeric(table, column) && !table.key.includes(column) &&
    !summed.includes(fold(column))
  );
}

function isNumeric({ columns, affinities }: Table, column: string): boolean {
  return affinities[columns.indexOf(column)] === "N";
}

/** Describes a number that an application counts up without a UNIQUE constraint, so that duplicates persist. */
export function recognizeUnguardedNumber({ name, columns }: Table): string | undefined {
  const hasColumn = (pattern: RegExp) => columns.some((column) => pattern.test(column));
  if (hasColumn(/^_?lft$/i) && hasColumn(/^_?rgh?t$/i)) return "positions in a nested set tree";
  const isOptuna = name === "trials" && ["study_id", "number"].every((column) => columns.includes(column));
  return isOptuna ? "Optuna numbers the trials of a study, and shows only one trial for each number" : undefined;
}

function toSnakeCase(name: string): string {
  return name.replace(/([a-z\d])([A-Z])/g, "$1_$2").toLowerCase();
}
