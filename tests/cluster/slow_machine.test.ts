/** Tests that a site waits for a stalled broker on a slow machine, instead of exiting or restarting the broker. */
import assert from "node:assert/strict";
import process from "node:process";
import { test } from "node:test";
import { errorCode } from "../../src/core/errors.ts";
import { freezeProcess } from "../harness/runner/process.ts";
import { ServedNode } from "../harness/processes/served_node.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const SLICE_MS = 20;
/** Each process runs during one of this many slices. */
const SLICES = 2;

/** Gives processes half of their CPU time. It uses signals, because control groups need privileges. */
class Throttle implements Disposable {
  readonly #pids = new Set<number>();
  #slice = 0;
  readonly #timer = setInterval(() => this.#send(++this.#slice % SLICES === 0 ? "SIGCONT" : "SIGSTOP"), SLICE_MS);

  add(pid: number): void {
    this.#pids.add(pid);
  }

  /** Gives a process no CPU time at all while `action` runs. */
  async stall(pid: number, action: () => Promise<unknown>): Promise<void> {
    this.#pids.delete(pid);
    freezeProcess(pid);
    await action().finally(() => this.add(pid));
  }

  [Symbol.dispose](): void {
    clearInterval(this.#timer);
    this.#send("SIGCONT");
  }

  #send(signal: NodeJS.Signals): void {
    for (const pid of this.#pids) {
      try {
        process.kill(pid, signal);
      } catch (error) {
        if (errorCode(error) !== "ESRCH") throw error;
        this.#pids.delete(pid);
      }
    }
  }
}

async function findBroker({ program }: ServedNode): Promise<number> {
  return Number((await program.waitFor(/embedded broker started.* pid=(\d+)\s/))[1]);
}

function assertOneBrokerStart({ program: { output } }: ServedNode): void {
  assert.equal(output.match(/embedded broker (re)?started/g)?.length, 1, output);
}

test("a site starts, joins and restarts with a stalled broker and a fraction of a core", async (context) => {
  if (!await haveProgram(context, ["python3", "--version"])) return;
  await using folder = await tempFolder();
  await using a = await ServedNode.create(folder.file("a"));
  await using b = await ServedNode.create(folder.file("b"));
  using throttle = new Throttle();
  const serve = async (node: ServedNode, ...flags: string[]) => {
    await node.serve(...flags);
    throttle.add(node.program.pid);
  };
  const waiting = /waiting for (the|a) broker|broker unreachable/;

  await serve(a, "--create");
  await throttle.stall(await findBroker(a), () => a.program.waitFor(waiting));
  const started = await a.write("started");
  assert.doesNotMatch(a.program.output, /--nats-url|database=--files/);
  assert.match(a.program.output, / connected database=uploads /);

  const invitation = await a.invite();
  await throttle.stall(a.program.pid, async () => {
    await serve(b, "--join", invitation);
    await b.program.waitFor("cannot join yet");
  });
  await b.program.waitFor("joined the cluster");
  await throttle.stall(
    await findBroker(a),
    () => b.program.waitFor(/waiting for a broker|broker (connection lost|unreachable)/),
  );
  await b.expect("started", started);
  const joined = await b.write("joined");
  assertOneBrokerStart(a);

  await a.program.stop();
  await serve(a, "--log-level", "debug");
  const broker = await findBroker(a);
  // This line appears when the node has a connection but has not joined yet.
  await a.program.waitFor("reached the broker");
  await throttle.stall(broker, () => a.program.waitFor(waiting));
  await a.expect("joined", joined);
  await b.expect("restarted", await a.write("restarted"));
  assertOneBrokerStart(a);
});
