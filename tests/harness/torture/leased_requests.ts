/** Sends write requests through every node's proxy during a torture run, and checks the write lease's guarantees. */
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { App } from "../app.ts";
import { freePort } from "../nats.ts";
import { Random } from "../random.ts";

const APPLICATION = fileURLToPath(new URL("./issue_tracker.py", import.meta.url));
const CLIENTS_PER_NODE = 2;
const MAX_THINK_MS = 60;
const RETRY_MS = 250;
/** Longer than the proxy's own waits for the lease and for the confirmation together. */
const RESPONSE_TIMEOUT_MS = 120_000;
const RECOVERY_TIMEOUT_MS = 120_000;
const MAX_HOLD_MS = 3_000;
/** One request in this many exceeds the hold limit, and one in LARGE_INTERVAL needs several messages. */
const SLOW_INTERVAL = 400;
const LARGE_INTERVAL = 50;
const LARGE_BYTES = 100_000;
const MAX_PROBLEMS = 10;

/** A request that failed with 503 has not run. After any other failure, it may have. */
export type Outcome = { readonly number: number } | "rejected" | "unknown";

export class LeasedRequests {
  readonly violations: string[] = [];
  readonly counts = { confirmed: 0, rejected: 0, unknown: 0 };
  readonly #outcomes: Outcome[] = [];
  readonly #ports: number[] = [];
  readonly #random: Random;
  #clients: Promise<void>[] = [];
  #isStopped = false;
  #highestConfirmed = 0;

  constructor(seed: number, private readonly forwards: boolean) {
    this.#random = new Random(seed);
  }

  /** Returns the last arguments of `marmot run` for another node. */
  async addNode(path: string): Promise<string[]> {
    const [port, target] = [await freePort(), await freePort()];
    this.#ports.push(port);
    return [
      ...["--proxy", `127.0.0.1:${port}`, "--proxy-target", `http://127.0.0.1:${target}`],
      ...["--proxy-max-hold", `${MAX_HOLD_MS}ms`, ...this.forwards ? ["--proxy-forward"] : []],
      ...["--", "python3", APPLICATION, path, String(target)],
    ];
  }

  async prepare(path: string): Promise<void> {
    await using app = await App.start(path);
    await app.script(`CREATE TABLE issue(number INT PRIMARY KEY, request INT NOT NULL, body BLOB);
      CREATE TABLE issue_count(id INT PRIMARY KEY, n INT NOT NULL); INSERT INTO issue_count VALUES (1, 0);`);
  }

  start(): void {
    const runClient = async (port: number) => {
      while (!this.#isStopped) await sleep(await this.#send(port) ? this.#random.below(MAX_THINK_MS) : RETRY_MS);
    };
    this.#clients = this.#ports.flatMap((port) => Array.from({ length: CLIENTS_PER_NODE }, () => runClient(port)));
  }

  /** Stops the clients, and checks that every node confirms writes again. Call it once all faults have ended. */
  async finish(): Promise<void> {
    await this[Symbol.asyncDispose]();
    const deadline = performance.now() + RECOVERY_TIMEOUT_MS;
    for (const port of this.#ports) {
      while (!await this.#send(port)) {
        if (performance.now() > deadline) return void this.violations.push(`port ${port} no longer confirms writes`);
        await sleep(RETRY_MS);
      }
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isStopped = true;
    await Promise.all(this.#clients);
  }

  async checkDatabase(path: string): Promise<IssueVerdict> {
    await using app = await App.start(path);
    const rows = await app.run("SELECT number, request FROM issue");
    const issues = new Map(rows.map(([number, request]) => [Number(number), Number(request)]));
    return checkIssues(this.#outcomes, issues, Number(await app.value("SELECT n FROM issue_count")));
  }

  /** Returns true if the request was confirmed. */
  async #send(port: number): Promise<boolean> {
    const [random, floor, id] = [this.#random, this.#highestConfirmed, this.#outcomes.push("unknown") - 1];
    const outcome = this.#outcomes[id] = await this.#post(port, {
      id,
      bytes: random.below(LARGE_INTERVAL) === 0 ? LARGE_BYTES : 20,
      pauseMs: random.below(SLOW_INTERVAL) === 0 ? 1.5 * MAX_HOLD_MS : random.pick([0, 0, 0, 10]),
      lateMs: random.pick([0, 0, 0, 0, 5, 30]),
    });
    this.counts[typeof outcome === "string" ? outcome : "confirmed"]++;
    if (typeof outcome === "string") return false;
    if (outcome.number <= floor && this.violations.length < MAX_PROBLEMS) {
      this.violations.push(`request ${id} got the number ${outcome.number} after ${floor} had been confirmed`);
    }
    this.#highestConfirmed = Math.max(this.#highestConfirmed, outcome.number);
    return true;
  }

  async #post(port: number, request: Record<string, number>): Promise<Outcome> {
    const [body, signal] = [JSON.stringify(request), AbortSignal.timeout(RESPONSE_TIMEOUT_MS)];
    try {
      // A client may repeat a request by itself if a reused connection fails.
      const headers = { connection: "close" };
      const response = await fetch(`http://127.0.0.1:${port}/issues`, { method: "POST", headers, body, signal });
      const text = await response.text();
      return response.status === 201 ? { number: Number(text) } : response.status === 503 ? "rejected" : "unknown";
    } catch {
      // Connections fail whenever a node is killed.
      if (signal.aborted) this.violations.push(`request ${request.id} to port ${port} got no response`);
      return "unknown";
    }
  }
}

export interface IssueVerdict {
  /** The number of confirmed requests whose issue is missing, or belongs to another request. */
  readonly lost: number;
  readonly problems: readonly string[];
}

/**
 * Compares a node's final rows with what the clients were told.
 * @param outcomes indexed by request
 * @param issues the request that has created each issue, by number
 */
export function checkIssues(
  outcomes: readonly Outcome[],
  issues: ReadonlyMap<number, number>,
  count: number,
): IssueVerdict {
  const problems = outcomes.flatMap((outcome, id) =>
    typeof outcome === "string" || issues.get(outcome.number) === id
      ? []
      : [`the confirmed issue ${outcome.number} of request ${id} is lost`]
  );
  const lost = problems.length;
  if (issues.size !== count || issues.keys().some((number) => number > count)) {
    problems.push(`the ${issues.size} issues are not numbered from 1 to ${count}`);
  }
  const seen = new Set<number>();
  for (const id of issues.values()) {
    if (seen.has(id)) problems.push(`request ${id} has run twice`);
    if (outcomes[id] === "rejected") problems.push(`request ${id} has run although it was rejected`);
    seen.add(id);
  }
  return { lost, problems: problems.slice(0, MAX_PROBLEMS) };
}
