/** Measures the store of a database that changes a little every hour. It runs this checkout in simulated hours. */
import { readdirSync, statSync } from "node:fs";
import { join } from "node:path";
import { HourlyBackup } from "../../../tests/harness/hourly_backup.ts";
import { memoryCluster } from "../../../tests/harness/memory_cluster.ts";
import { Measurement } from "../results.ts";
import { measureSystems, type Scenario } from "../run.ts";
import { createDenoSystem } from "../systems.ts";

const ROWS = 100_000;
const QUICK_ROWS = 10_000;
const HOURS = 96;
/** One row in this many changes every hour. */
const CHANGE_STRIDE = 1_000;
/** About 1 KB, which compresses to half its size. */
const BODY = "hex(randomblob(490))";

export const STORE_SPACE: Scenario = {
  name: "store-space",
  about: "The store's size over four simulated days in which 0.1% of the rows change every hour.",
  measure: async (run) => {
    const own = { ...run, systems: [await createDenoSystem()] };
    const measure = (variant: string, maySkip: boolean) =>
      measureSystems(
        own,
        ({ name }) => new Measurement("store-space", name, variant, run.quick ? QUICK_ROWS : ROWS),
        (result) => measureRound(result, maySkip),
      );
    return [...await measure("default", true), ...await measure("every hour", false)];
  },
};

async function measureRound(result: Measurement, maySkip: boolean): Promise<string> {
  await using cluster = await memoryCluster();
  const { app, path, start } = cluster.add(`CREATE TABLE note(id INTEGER PRIMARY KEY, body TEXT);
    WITH n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n LIMIT ${result.rows})
    INSERT INTO note SELECT id, ${BODY} FROM n; PRAGMA wal_checkpoint`);
  const backup = new HourlyBackup(cluster, await start());
  backup.retention = { ...backup.retention, maySkip };
  const hourEnds: number[] = [];
  let [storeSpace, history] = [0, Infinity];
  for (let hour = 0; hour < HOURS; hour++) {
    app.exec(`UPDATE note SET body = ${BODY} WHERE id % ${CHANGE_STRIDE} = ${hour}`);
    await backup.passHour();
    hourEnds.push(Date.now());
    storeSpace = Math.max(storeSpace, sumFileSizes(backup.storePath) / statSync(path).size);
    const oldest = Date.parse((await backup.listSnapshots())[0]!.time);
    if (hour >= HOURS / 2) history = Math.min(history, hourEnds.filter((time) => time >= oldest).length - 1);
  }
  const started = performance.now();
  await backup.restore(`${path}.restored`);
  result.add({ storeSpace, history, restored: (performance.now() - started) / 1_000 });
  return `${(await backup.listSnapshots()).length} snapshots, ${storeSpace.toFixed(1)} times the database`;
}

function sumFileSizes(folder: string): number {
  const files = readdirSync(folder, { recursive: true, withFileTypes: true }).filter((entry) => entry.isFile());
  return files.reduce((sum, { parentPath, name }) => sum + statSync(join(parentPath, name)).size, 0);
}
