/** Measures inserts of blobs that end in zeros, which Marmot must compare with the table (streamed_blobs.ts). */
import { startCluster } from "../cluster.ts";
import { Measurement } from "../results.ts";
import {
  createWorkload,
  FIRST_ID,
  measureSystems,
  NS_PER_MS,
  rate,
  type Scenario,
  warmUp,
  writeReplicated,
} from "../run.ts";
import type { System } from "../systems.ts";

const ROWS = 500_000;
const QUICK_ROWS = 60_000;
const PER_TRANSACTION = 100;
const ZERO_BYTES = 16;

export const ZERO_BLOBS: Scenario = {
  name: "zero-blobs",
  about: `Inserts of rows whose blob ends in ${ZERO_BYTES} zero bytes, compared with other blobs.`,
  measure: (run) =>
    measureSystems(
      run,
      ({ name }) => new Measurement("zero-blobs", name, "transactions of 100", run.quick ? QUICK_ROWS : ROWS),
      measureRound,
    ),
};

/** Writes each kind of blob twice, in mirrored order, so that neither gains from its position. */
async function measureRound(result: Measurement, system: System): Promise<string> {
  const { rows } = result;
  await using cluster = await startCluster({ system });
  await warmUp(cluster);
  let [endToEnd, lag, otherBlobs] = [0, 0, 0];
  for (const [pass, zeros] of [0, ZERO_BYTES, ZERO_BYTES, 0].entries()) {
    const workload = createWorkload(rows, { first: FIRST_ID + pass * rows, zeros });
    const { written, visible } = await writeReplicated(cluster, workload, PER_TRANSACTION, pass + 1);
    const last = Math.max(...visible);
    if (zeros === 0) otherBlobs += rate(rows, last - written.started) / 2;
    else {
      endToEnd += rate(rows, last - written.started) / 2;
      lag = Math.max(lag, (last - written.ended) / NS_PER_MS);
    }
  }
  result.add({ endToEnd, otherBlobsShare: endToEnd / otherBlobs, lag });
  return `${endToEnd.toFixed(0)} rows/s, ${otherBlobs.toFixed(0)} rows/s with other blobs`;
}
