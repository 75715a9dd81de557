/**
 * Runs a job without the write lease on the first node, at the same time as requests on other nodes. Both add a document
 * with the next number, which is its key or a UNIQUE value, and then make random writes.
 */
import { decodeFrame } from "../../../src/wire/frame_codec.ts";
import type { SimulatedNode } from "./node.ts";
import type { Scenario } from "./scenario.ts";
import type { TableSpec } from "./tables.ts";
import { Violation } from "./violation.ts";
import type { World } from "./world.ts";

/** `n` identifies the request or job. */
const DOCUMENT: TableSpec = {
  name: "document",
  sql: ["CREATE TABLE document(id INTEGER PRIMARY KEY, number UNIQUE, n)"],
  columns: ["id", "number", "n"],
  key: ["id"],
  keyCollate: "",
  value: () => "0",
};
export const BACKGROUND_TABLES = [DOCUMENT];

export function withBackgroundWrites(scenario: Scenario): Scenario {
  return { ...scenario, tables: [...scenario.tables, DOCUMENT], sql: [...scenario.sql, ...DOCUMENT.sql] };
}

export class BackgroundWrites {
  private readonly jobs: number[] = [];

  constructor(private readonly world: World) {}

  private get isEnabled(): boolean {
    return this.world.scenario.tables.includes(DOCUMENT);
  }

  /** Returns the statement that adds the document of a request or job. */
  insertSql(writer: number): string {
    if (!this.isEnabled) return "";
    const id = this.world.random.pick(["NULL", -writer]);
    return `INSERT INTO document SELECT coalesce(${id}, max(0, coalesce(max(id), 0)) + 1), ` +
      `coalesce(max(number), 0) + 1, ${writer} FROM document;`;
  }

  /** Call this when a request has committed. */
  runJob(holder: SimulatedNode): void {
    const { world, world: { nodes: [node] } } = this;
    if (!this.isEnabled || node === holder || node!.application.isHoldingLock || world.isEnding) return;
    const job = world.next();
    world.trace(node!.name, () => `job ${job} runs without the lease`);
    node!.application.begin(this.insertSql(job))(true);
    this.jobs.push(job);
    for (const { application } of [holder, node!]) application.write();
  }

  /** Checks that no job has replaced a confirmed document, and that the jobs' lost documents are logged. */
  checkResult({ name, file }: Pick<SimulatedNode, "name" | "file">, confirmed: Iterable<number>): void {
    if (!this.isEnabled) return;
    const present = new Set(file.rows("SELECT n FROM document").map(Number));
    const losers = file.rows("SELECT loser FROM __marmot__conflicts WHERE table_name = 'document' AND loser NOTNULL")
      .map(([frame]) => Number(decodeFrame(frame as Uint8Array)[0]!.changes[0]!.values[2]));
    for (const request of confirmed) {
      if (!present.has(request)) throw new Violation(`lease: the document of request ${request} is lost on ${name}`);
    }
    // A rollback loses records.
    if (this.world.nodes.some((node) => node.wasRolledBack)) return;
    for (const job of this.jobs.filter((job) => !present.has(job))) {
      if (!losers.includes(job)) throw new Violation(`lease: the document of job ${job} is lost without a record`);
      this.world.counters.add("jobs that yielded");
    }
  }
}
