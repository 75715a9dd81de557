/** Runs each step of a rehearsal under traffic, and records what the visitors saw. */
import assert from "node:assert/strict";
import process from "node:process";
import { startProgram } from "../runner/process.ts";
import type { BootedMachine } from "./booted_machines.ts";

const HAS_UPLOAD = "readfile('uploads/' || number) || '' = title";

interface Visit {
  readonly status: number;
  readonly text: string;
  readonly seconds: number;
}

export class Traffic {
  /** The confirmed issues, as the site lists them. */
  private readonly confirmed: string[] = [];
  private readonly failedSteps: string[] = [];

  /** @param command runs traffic.py */
  constructor(private readonly machine: Pick<BootedMachine, "shell">, private readonly command: string) {}

  /** Writes must succeed before and after the step, and a planned one must fail no request. */
  async during(kind: "planned" | "unplanned", name: string, step: () => Promise<unknown>): Promise<void> {
    await using visitors = await startProgram([...this.machine.shell(), this.command]);
    const waitForWrites = () => visitors.waitFor(/("status": 303.*?){6}/s, { from: visitors.output.length });
    try {
      await waitForWrites();
      await step();
      await waitForWrites();
    } finally {
      visitors.write("");
      await visitors.exited;
    }
    const visits = visitors.stdout.trim().split("\n").map((line): Visit => JSON.parse(line));
    this.confirmed.push(...visits.filter(({ status }) => status === 303).map(({ text }) => text));
    const failed = visits.filter(({ status }) => status !== 200 && status !== 303);
    const slowest = Math.max(...visits.map(({ seconds }) => seconds)).toFixed(1);
    const causes = [...new Set(failed.map(({ status, text }) => `  ${status} ${text}\n`))].join("");
    process.stdout.write(`${name}: ${failed.length} of ${visits.length} failed, slowest ${slowest} s\n${causes}`);
    if (kind === "planned" && failed.length > 0) this.failedSteps.push(name);
  }

  /**
   * @param run runs a shell script in a node's directory
   * @param condition selects the issues that are stored whole
   */
  async checkCopy(run: (script: string) => Promise<string>, condition = HAS_UPLOAD): Promise<void> {
    const query = `SELECT '#' || number || ' ' || title FROM issue WHERE ${condition}`;
    const stored = await run(`sqlite3 -cmd '.timeout 20000' app.db "${query}"`);
    assert.deepEqual(this.listMissing(stored), [], "confirmed issues or files are missing");
  }

  get confirmedCount(): number {
    return this.confirmed.length;
  }

  /** Returns the confirmed issues that are not among these lines. */
  listMissing(lines: string): string[] {
    const stored = new Set(lines.split("\n"));
    return this.confirmed.filter((issue) => !stored.has(issue));
  }

  checkPlannedSteps(): void {
    assert.deepEqual(this.failedSteps, [], "planned steps failed requests");
  }
}
