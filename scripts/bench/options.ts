/** Parses and describes the options of `deno task bench`. */
import { parseArgs } from "node:util";
import { errorMessage } from "../../src/core/errors.ts";
import { MAX_WRITE_FACTOR } from "./check.ts";
import type { Scenario } from "./run.ts";

export const ROUNDS = 3;
export const QUICK_ROUNDS = 2;
export const CHECK_ROUNDS = 3;
const MIN_SIZE_GB = 0.01;

const USAGE = `Usage: deno task bench [options]

Runs applications, nodes and brokers on this machine. Prints tables, including the range across rounds and unrelated CPU
load, and writes the results as JSON. Needs Linux and Python 3, and fetches nats-server if necessary. "site" also
needs wrk and dqlite-demo. "scaling" needs root, and installs Wagtail from PyPI. "memory" needs root and sqlite3.
"distance" needs root, iproute2 and etcd. "device" and "fleet" need root, iproute2 and e2fsprogs, and "fleet" about
10 GB of memory. "large" needs sqlite3.

Options (those marked with ... can be repeated):
  --scenario NAME...         run this scenario, or those whose names contain NAME (default: the published ones)
  --quick                    use a reduced workload
  --large                    add the sizes that take hours
  --size GB                  the size of the database in "large", which needs 15 times that on disk (default: 0.5)
  --rounds N                 number of rounds (default: ${ROUNDS}, or ${QUICK_ROUNDS} with --quick; 1 for "large", "width", "device" and "fleet")
  --runtime deno|bun...      measure Marmot on this runtime (default: deno, unless --program is given)
  --program PATH...          measure a compiled executable
  --checkout NAME=FOLDER...  also measure another checkout in each round
  --peer NAME=PATH...        also measure a Go predecessor in each round
  --litestream PATH          use this Litestream instead of the one on PATH
  --out FOLDER               write the results here (default: dist/bench)
  --save                     also replace the results in docs/benchmarks/ and regenerate the documentation
  --document                 only regenerate the benchmark page and the README's summary
  --check                    run the regression check of CI, which takes about two minutes
  --record                   with --check: store a new baseline for the measured runtime
  -h, --help                 show this help

The regression check compares ratios to bare SQLite, because absolute times depend on the machine. It fails if the best
of ${CHECK_ROUNDS} rounds is below half of the baseline, or if a write through the proxy of three nodes takes more than
${MAX_WRITE_FACTOR} times as long as with a minimal lease. With both --runtime and --program, the ratios
measure the runtime, and the write measures the executable.

Databases are created in the temporary directory. TMPDIR=/dev/shm removes the disk from the measurement, along with the
broker's durability.
`;

/** An invalid command line, which is reported without a stack trace. */
export class UsageError extends Error {}

/** Parses the process's arguments. Throws UsageError for an unknown option or a missing value. */
export function parseOptions() {
  try {
    return parseArgs({
      options: {
        scenario: { type: "string", multiple: true },
        quick: { type: "boolean", default: false },
        large: { type: "boolean", default: false },
        size: { type: "string" },
        rounds: { type: "string" },
        runtime: { type: "string", multiple: true },
        program: { type: "string", multiple: true },
        checkout: { type: "string", multiple: true },
        peer: { type: "string", multiple: true },
        litestream: { type: "string" },
        out: { type: "string" },
        save: { type: "boolean", default: false },
        document: { type: "boolean", default: false },
        check: { type: "boolean", default: false },
        record: { type: "boolean", default: false },
        help: { type: "boolean", short: "h", default: false },
      },
    }).values;
  } catch (error) {
    const [reason] = errorMessage(error).split(/\.?\n|\. /);
    throw new UsageError(`${reason}. Run \`deno task bench --help\` to list the options.`);
  }
}

export function parseSize(text: string | undefined): number | undefined {
  if (text === undefined) return undefined;
  const size = Number(text);
  if (Number.isFinite(size) && size >= MIN_SIZE_GB) return size;
  throw new UsageError(`Cannot use --size ${text}: give a number of gigabytes, at least ${MIN_SIZE_GB}.`);
}

export function renderHelp(scenarios: readonly Scenario[]): string {
  const width = Math.max(...scenarios.map(({ name }) => name.length));
  return `${USAGE}\nScenarios:\n${scenarios.map(({ name, about }) => `  ${name.padEnd(width)}  ${about}\n`).join("")}`;
}
