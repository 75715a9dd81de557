/** Defines the tables and initial rows of the torture workload. */

const ACCOUNTS = 4;
const BALANCE = 1_000;
export const OWN_SUM = ACCOUNTS * BALANCE;
const SHARED_ACCOUNTS = 6;
export const SHARED_SUM = SHARED_ACCOUNTS * BALANCE;
/** The number of `pulse` rows per node. They are always updated in one transaction. */
export const PULSE_ROWS = 5;

/** Tables whose transactions must be applied atomically have a case-insensitive key, which keeps each on one shard. */
const TABLES = `
  PRAGMA journal_mode = WAL;
  CREATE TABLE list(id TEXT PRIMARY KEY, node TEXT NOT NULL, place INTEGER NOT NULL, payload);
  CREATE TABLE task(id TEXT PRIMARY KEY, state TEXT NOT NULL) WITHOUT ROWID;
  CREATE TABLE counter(node TEXT PRIMARY KEY, n INTEGER NOT NULL, increments INTEGER NOT NULL);
  CREATE TABLE register(k INTEGER PRIMARY KEY, v TEXT);
  CREATE TABLE pulse(node TEXT COLLATE NOCASE, place INTEGER, n INTEGER, PRIMARY KEY (node, place));
  CREATE TABLE own_bank(node TEXT COLLATE NOCASE, account INTEGER, balance INTEGER NOT NULL, PRIMARY KEY (node, account));
  CREATE TABLE shared_bank(account TEXT COLLATE NOCASE PRIMARY KEY, balance INTEGER NOT NULL);
  CREATE TABLE seat(id INTEGER PRIMARY KEY, place INTEGER UNIQUE, holder TEXT);`;

function numbers(count: number): number[] {
  return Array.from({ length: count }, (_, i) => i + 1);
}

/** Returns the SQL that initializes a node's database. */
export function prepareSql(nodes: readonly string[]): string {
  const rows = nodes.flatMap((node) => [
    `INSERT INTO counter VALUES ('${node}', 0, 0);`,
    ...numbers(PULSE_ROWS).map((place) => `INSERT INTO pulse VALUES ('${node}', ${place}, 0);`),
    ...numbers(ACCOUNTS).map((account) => `INSERT INTO own_bank VALUES ('${node}', ${account}, ${BALANCE});`),
  ]);
  const shared = numbers(SHARED_ACCOUNTS).map((account) => `INSERT INTO shared_bank VALUES (${account}, ${BALANCE});`);
  return `${TABLES}\nBEGIN;\n${[...rows, ...shared].join("\n")}\nCOMMIT;`;
}
