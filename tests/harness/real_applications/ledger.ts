/** Records the writes that an application has acknowledged, and finds those that it no longer shows. */
import { waitUntil } from "../cluster.ts";

/**
 * A statement about the application's data, such as `issue 3 has the title "x"`. A workload describes each write as
 * facts, and later lists the facts that the application's API confirms on each node.
 */
export type Fact = string;

export class Ledger {
  readonly #writes: (readonly Fact[])[] = [];
  /** The number of attempts that the application did not acknowledge. */
  rejected = 0;

  get acknowledged(): number {
    return this.#writes.length;
  }

  /** Records one acknowledged write. It is lost if any of its facts is missing. */
  acknowledge(...facts: readonly [Fact, ...Fact[]]): void {
    this.#writes.push(facts);
  }

  /** Repeats a write until it succeeds. An error that `isExpected` does not accept is thrown. */
  retry(write: () => Promise<unknown>, isExpected: (error: unknown) => boolean): Promise<void> {
    return waitUntil("the application accepts a write", async () => {
      try {
        await write();
        return true;
      } catch (error) {
        if (!isExpected(error)) throw error;
        this.rejected++;
        return false;
      }
    });
  }

  /** Returns one missing fact for each write that at least one node does not show. */
  findLost(nodes: readonly (readonly Fact[])[]): Fact[] {
    const views = nodes.map((facts) => new Set(facts));
    return this.#writes.flatMap((facts) => facts.find((fact) => views.some((view) => !view.has(fact))) ?? []);
  }
}
