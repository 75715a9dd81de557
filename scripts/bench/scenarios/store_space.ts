/** Measures the store of a database that changes a little every hour. It runs this checkout in simulated hours. */
import { readdirSync, statSync } from "node:fs";
import { join } from "node:path";
import { HourlyBackup } from "../../../tests/harness/hourly_backup.ts";
import { memoryCluster } from "../../../tests/harness/memory_cluster.ts";
import { Measurement } from "../results.ts";
import { measureSystems, type Scenario } from "../run.ts";
import { createDenoSystem, type System } from "../systems.ts";

const ROWS = 100_000;
const QUICK_ROWS = 10_000;
const HOURS = 72;
const FILLING_HOURS = 48;
/** One row in `stride` changes every hour. At 1%, a day's changes are close to the most that a restore replays. */
const VARIANTS = [
  { variant: "default, 0.1%", maySkip: true, stride: 1_000 },
  { variant: "default, 1%", maySkip: true, stride: 100 },
  { variant: "hourly, 0.1%", maySkip: false, stride: 1_000 },
];
/** About 1 KB, which compresses to half its size. */
const BODY = "hex(randomblob(490))";

export const STORE_SPACE: Scenario = {
  name: "store-space",
  about: "The store's size over three simulated days in which a few rows change every hour.",
  measure: async (run) => {
    const own = { ...run, systems: [await createDenoSystem()] };
    const results: Measurement[] = [];
    for (const { variant, maySkip, stride } of VARIANTS) {
      const create = ({ name }: System) => new Measurement("store-space", name, variant, run.quick ? QUICK_ROWS : ROWS);
      results.push(...await measureSystems(own, create, (result) => measureRound(result, maySkip, stride)));
    }
    return results;
  },
};

async function measureRound(result: Measurement, maySkip: boolean, stride: number): Promise<string> {
  await using cluster = await memoryCluster();
  const { app, path, start } = cluster.add(`CREATE TABLE note(id INTEGER PRIMARY KEY, body TEXT);
    WITH n(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM n LIMIT ${result.rows})
    INSERT INTO note SELECT id, ${BODY} FROM n; PRAGMA wal_checkpoint`);
  const backup = new HourlyBackup(cluster, await start());
  backup.retention = { ...backup.retention, maySkip };
  const hourEnds: number[] = [];
  let [storeSpace, history] = [0, Infinity];
  for (let hour = 0; hour < HOURS; hour++) {
    app.exec(`UPDATE note SET body = ${BODY} WHERE id % ${stride} = ${hour}`);
    await backup.passHour();
    hourEnds.push(Date.now());
    storeSpace = Math.max(storeSpace, sumFileSizes(backup.storePath) / statSync(path).size);
    const oldest = Date.parse((await backup.listSnapshots())[0]!.time);
    if (hour >= FILLING_HOURS) history = Math.min(history, hourEnds.filter((time) => time >= oldest).length - 1);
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
