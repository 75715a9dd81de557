/** Decides whether containers are one working cluster, in which every node has every confirmed write. */
import assert from "node:assert/strict";
import process from "node:process";
import { pollUntil } from "../../../src/core/retry.ts";
import { systemClock } from "../../../src/runtime/system_runtime.ts";
import { readDocument } from "../project/documents.ts";
import type { Traffic } from "../rehearsal/traffic.ts";

export const DATABASE = "/data/app.db";
/** Well below the ten minutes after which a cluster replaces a broker by itself. */
const TIMEOUT_MS = 240_000;
/** Each attempt starts processes, which compete with the nodes for CPU time. */
const POLL_INTERVAL_MS = 2_000;

export interface Nodes {
  readonly traffic: Traffic;
  /** Runs a command of Marmot on a node, and returns its output. Rejects if it fails. */
  marmot(node: string, ...args: string[]): Promise<string>;
  /** Runs a program in the container of a node's application. */
  python(node: string, program: string): Promise<string>;
}

/** Repeats a check until it no longer throws. At the deadline, it throws the last error. */
export async function eventually(check: () => Promise<unknown>): Promise<void> {
  let failure: unknown;
  const passes = () =>
    check().then(() => true, (error) => {
      failure = error;
      return false;
    });
  if (!await pollUntil(passes, POLL_INTERVAL_MS, systemClock, new AbortController().signal, TIMEOUT_MS)) throw failure;
}

export function waitForBrokers(nodes: Nodes, node: string): Promise<void> {
  return eventually(async () => {
    const list = await nodes.marmot(node, "nodes", DATABASE);
    assert.equal(list.match(/ running .* complete$/gm)?.length, 3, list);
  });
}

export async function checkCopies(nodes: Nodes, names: readonly string[]): Promise<void> {
  const program = readDocument("tests/harness/containers/list_issues.py");
  for (const name of names) {
    await eventually(async () => {
      await nodes.marmot(name, "status", DATABASE, "--check");
      const missing = nodes.traffic.listMissing(await nodes.python(name, program));
      assert.equal(missing.length, 0, `${name} lacks ${missing.length} confirmed issues, such as ${missing[0]}`);
    });
  }
  process.stdout.write(`  All ${nodes.traffic.confirmedCount} confirmed writes are on ${names.join(", ")}.\n`);
}
