/** Measures what Marmot's part of the schema adds to each new connection of a served application. */
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { tempFolder } from "../../../tests/harness/tmp.ts";
import { Database } from "../cluster.ts";
import { Measurement, median } from "../results.ts";
import { measureSystems, NS_PER_MS, type Scenario } from "../run.ts";
import { startSite } from "../site/served_site.ts";
import type { System } from "../systems.ts";

const TABLES = 60;
const SERIES = 9;
const CONNECTIONS_PER_SERIES = 15;
const QUERY = "SELECT * FROM table_0 WHERE id = 1";
const COLUMNS = Array.from({ length: 8 }, (_, index) => `column_${index} TEXT NOT NULL`).join(", ");
const SCHEMA = Array.from({ length: TABLES }, (_, index) => defineTable(`table_${index}`)).join("\n");

export const CONNECT: Scenario = {
  name: "connect",
  about: `Opens a connection, runs one query and closes it, in a served database with ${TABLES} tables.`,
  measure: (run) =>
    measureSystems(run, ({ name }) => new Measurement("connect", name, `${TABLES} tables`, 0), measureConnect),
};

function defineTable(name: string): string {
  return `CREATE TABLE ${name}(id INTEGER PRIMARY KEY AUTOINCREMENT, slug TEXT NOT NULL UNIQUE, ${COLUMNS});
    CREATE INDEX ${name}_column_0 ON ${name}(column_0);`;
}

function prepare(folder: string): void {
  using db = new DatabaseSync(join(folder, "app.db"));
  db.exec(SCHEMA);
  mkdirSync(join(folder, "uploads"));
}

async function measureConnect(result: Measurement, system: System): Promise<string> {
  await using site = await startSite(system, { nodes: 3, flags: ["--files", "uploads"], prepare });
  await using folder = await tempFolder();
  await using bare = await Database.create(folder.file("bare.db"), `PRAGMA journal_mode = WAL; ${SCHEMA}`);
  const served = join(site.nodes[0]!.folder, "app.db");
  const measure = async (path: string) =>
    (await bare.app.measureConnect(path, QUERY, CONNECTIONS_PER_SERIES)).p50 / NS_PER_MS;
  // Alternate in series. Within a series, the median excludes the cost of memory that the other database has freed.
  const pairs: (readonly [bare: number, served: number])[] = [];
  while (pairs.length < SERIES) pairs.push([await measure(bare.path), await measure(served)]);
  const [bareConnect, connect] = [median(pairs.map(([ms]) => ms)), median(pairs.map(([, ms]) => ms))];
  result.add({ bareConnect, connect, connectFactor: median(pairs.map(([bareMs, ms]) => ms / bareMs)) });
  return `${connect.toFixed(2)} ms, ${bareConnect.toFixed(2)} ms without Marmot`;
}
