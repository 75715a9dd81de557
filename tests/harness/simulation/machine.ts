/**
 * Ties one node of each of a site's databases into a machine. They start, stop and die together, and share the
 * production SiteLease. Each keeps its own link, because one stream can be late or unavailable while the others work.
 */
import { SiteLease } from "../../../src/parts/site/site_lease.ts";
import type { SimulatedNode } from "./node.ts";
import type { SimulatedProcess } from "./process.ts";

/** Every database exists from the start. */
const NO_LATE_AUXILIARIES = {
  isComplete: true,
  mustFetch: () => Promise.resolve(false),
  startCreated: () => Promise.resolve(),
};

export class Machine {
  /** Set while all databases are running. */
  lease: SiteLease | undefined;
  private processes: readonly SimulatedProcess[] = [];
  private isStopping = false;

  /** @param nodes one for each database, starting with the main one */
  constructor(readonly nodes: readonly SimulatedNode[]) {}

  /** Repeats for all databases what the last event has done to one of them. */
  synchronize(): void {
    if (this.nodes.some((node) => this.hasNewProcess(node))) return this.restart();
    if (this.isStopping) return;
    if (this.processes.some(({ dead }) => dead)) return this.kill();
    if (this.processes.every(({ started }) => started)) this.lease ??= this.link();
    else if (this.lease !== undefined) this.stop();
  }

  kill(): void {
    this.lease = undefined;
    for (const node of this.nodes) node.kill();
  }

  private hasNewProcess({ alive }: SimulatedNode): boolean {
    return alive !== undefined && !this.processes.includes(alive);
  }

  private restart(): void {
    for (const node of this.nodes.filter((node) => !this.hasNewProcess(node))) {
      node.kill();
      node.start();
    }
    this.processes = this.nodes.map(({ process }) => process!);
    this.lease = undefined;
    this.isStopping = false;
  }

  private stop(): void {
    this.lease = undefined;
    this.isStopping = true;
    for (const { alive, world } of this.nodes) {
      if (alive?.started) alive.stop().catch((error) => world.reportViolation(error));
    }
  }

  private link(): SiteLease {
    const [main, ...auxiliaries] = this.processes.map(({ running }) => running.writeLease);
    const site = new SiteLease(main!, NO_LATE_AUXILIARIES);
    for (const [index, lease] of auxiliaries.entries()) {
      lease.site.follow(main!.site, `auxiliary ${index + 1}`);
      site.add({ lease });
    }
    return site;
  }
}
