/** What docs/guides/migrations.md asks of those who migrate a database under Marmot. */
import type { Database } from "../../../src/core/database_interface.ts";
import { decodeSchema, SCHEMA_KEY } from "../../../src/schema/cluster_schema.ts";
import { fold } from "../../../src/sqlite/driver/quote.ts";
import { readSchema, type Schema } from "../../../src/sqlite/catalog/introspect.ts";
import type { NodeFile } from "./file.ts";
import { describe, type Migrations } from "./migrations.ts";
import type { SimulatedNode } from "./node.ts";
import { Violation } from "./violation.ts";

/** Takes no name and no constraint away. */
const ADDS = /^(CREATE TABLE|ALTER TABLE ".*" ADD COLUMN) /;

/**
 * A table, column or constraint that comes and goes before Marmot has looked stays unknown to it, and what other nodes say
 * of it is parked for ever: so what takes something away waits until Marmot has taken up what was added.
 */
export function mayMigrate(file: NodeFile, sql: string, migrations: Migrations, changes: number): boolean {
  return ADDS.test(sql) || isTakenUp(file, migrations, changes);
}

/**
 * Where the schema travels, each change is made on one node, which has all that were made before: those of others, and what
 * the cluster has agreed on. What is renamed or dropped before a node has agreed to anything would come back.
 */
export function isNext({ world, file, changes }: SimulatedNode): boolean {
  const { version } = decodeSchema(world.broker.facts?.values.get(SCHEMA_KEY.name));
  const isReady = world.nodes.every((other) => other.changes <= changes && takenBy(other.file) > 0);
  return isReady && takenBy(file) === version;
}

/** Which agreement it has taken up; 0 for none. */
export function takenBy(file: NodeFile): number {
  const taken = file.rows("SELECT value FROM __marmot__node WHERE name = 'schema_agreed'")[0]?.[0];
  return taken === undefined ? 0 : decodeSchema(String(taken)).version;
}

const COLUMNS =
  "SELECT t.name || '.' || c.name || ' ' || c.type FROM sqlite_schema AS t, pragma_table_info(t.name) AS c " +
  "WHERE t.type = 'table' AND t.name NOT GLOB '__marmot__*' AND t.name NOT GLOB 'sqlite_*' AND t.name NOT IN ";

/** How many changes of the schema a file has, whoever made them. */
export function changesOf(file: NodeFile, { tables }: Migrations): number {
  const fixed = [...file.options.tables.map(({ name }) => name), "audit"].map((name) => `'${name}'`);
  const found = file.rows(`${COLUMNS}(${fixed})`).flat().map(String).sort().join("\n");
  const changes = tables.findIndex((known) => describe(known) === found);
  if (changes < 0) throw new Violation(`${file.path} has a schema that no node was given:\n${found}`);
  return changes;
}

/** The tables after so many changes: the same on all nodes */
const tablesAfter = new WeakMap<Migrations, Map<number, Schema["tables"]>>();

/** Does Marmot know the schema as it is, after so many changes? */
export function isTakenUp(file: NodeFile, migrations: Migrations, changes: number): boolean {
  let tables = tablesAfter.get(migrations);
  if (tables === undefined) tablesAfter.set(migrations, tables = new Map());
  if (!tables.has(changes)) tables.set(changes, tablesOf(file));
  const known = new Map(
    file.rows("SELECT name, shape FROM __marmot__tables WHERE state = 'captured'").map(([name, shape]) => {
      return [fold(String(name)), JSON.parse(String(shape))];
    }),
  );
  const types = new Map(
    file.rows("SELECT table_name || ' ' || name, affinities FROM __marmot__columns").map((row) => {
      return [String(row[0]), String(row[1])];
    }),
  );
  return [...tables.get(changes)!].every(([name, { fingerprint, affinities, columns }]) => {
    const shape = known.get(name);
    return shape?.fingerprint === fingerprint && String(shape.columns) === String(columns) &&
      columns.every((column, place) => types.get(`${name} ${fold(column)}`)?.endsWith(affinities[place]!));
  });
}

function tablesOf({ reader }: NodeFile): Schema["tables"] {
  const prepare = (sql: string) => {
    const statement = reader.prepare(sql);
    statement.setReturnArrays(true);
    return statement;
  };
  return readSchema({ prepare } as unknown as Database, false).tables;
}
