/** Measures how the time to replicate an update of every row grows in a table that has no key and no index. */
import { SCHEMA, startCluster, TABLE_COUNT } from "../cluster.ts";
import { Measurement } from "../results.ts";
import { measureSystems, NS_PER_MS, type Scenario } from "../run.ts";
import type { System } from "../systems.ts";

const SIZES = [4_000, 40_000, 400_000];
const QUICK_SIZES = [4_000, 40_000];
const POLL_INTERVAL_S = 0.005;
const TIMEOUT_S = 3_600;
const NS_PER_US = 1_000;

export const KEYLESS: Scenario = {
  name: "keyless",
  about: "One transaction updates every row of a table that has no key and no index.",
  async measure(run) {
    const results: Measurement[] = [];
    for (const rows of run.quick ? QUICK_SIZES : SIZES) {
      const createResult = ({ name }: System) => new Measurement("keyless", name, `table of ${rows} rows`, rows);
      results.push(...await measureSystems(run, createResult, measureRound));
    }
    return results;
  },
};

async function measureRound(result: Measurement, system: System): Promise<string> {
  const { rows } = result;
  const schema = `${SCHEMA} CREATE TABLE events(number INTEGER, name TEXT, state INTEGER);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${rows})
    INSERT INTO events SELECT i, 'the event with the number ' || i, i % 7 FROM n;`;
  await using cluster = await startCluster({ system, schema }, TABLE_COUNT + 1);
  const [{ app }, { reader, name }] = [cluster.node(0), cluster.node(1)];
  const started = await app.now();
  await app.script("BEGIN IMMEDIATE; UPDATE events SET state = state + 1; INSERT INTO mark VALUES (1, 0); COMMIT");
  const { reached, seen } = await reader.watch("SELECT max(id) FROM mark", 1, POLL_INTERVAL_S, TIMEOUT_S);
  const checksum = "SELECT count(*), sum(number * state) FROM events";
  if (!reached || `${await reader.rows(checksum)}` !== `${await app.rows(checksum)}`) {
    throw new Error(`The rows on ${name} did not converge`);
  }
  const ns = seen.at(-1)![1] - started;
  result.add({ duration: ns / NS_PER_MS, durationPerRow: ns / NS_PER_US / rows });
  return `${(ns / NS_PER_MS).toFixed(0)} ms`;
}
