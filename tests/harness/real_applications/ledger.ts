/** Records the outcome of each write, and finds the confirmed writes that an application no longer shows. */

/**
 * A statement about the application's data, such as `issue 3 has the title "x"`. A workload describes each write as
 * facts, and later lists the facts that the application shows on each node.
 */
export type Fact = string;

/** The number of writes that were not confirmed, by reason. */
export interface Unconfirmed {
  /** The proxy or the load balancer did not forward them. */
  rejected: number;
  /** They may have been committed. */
  unknown: number;
  /** The application answered with an error. */
  refused: number;
}

const LABEL = /w\d+x/g;

export class Ledger {
  readonly unconfirmed: Unconfirmed = { rejected: 0, unknown: 0, refused: 0 };
  readonly #writes: (readonly Fact[])[] = [];
  readonly #rejected = new Set<string>();
  #labels = 0;

  get confirmed(): number {
    return this.#writes.length;
  }

  /** Returns a word that identifies one write. No label contains another. */
  createLabel(): string {
    return `w${++this.#labels}x`;
  }

  /** Records one confirmed write. It is lost if any of its facts is missing. */
  confirm(...facts: readonly [Fact, ...Fact[]]): void {
    this.#writes.push(facts);
  }

  recordFailure(label: string, reason: keyof Unconfirmed): void {
    this.unconfirmed[reason]++;
    if (reason === "rejected") this.#rejected.add(label);
  }

  /** Returns one missing fact for each of the first `count` writes that at least one node does not show. */
  findLost(nodes: readonly (readonly Fact[])[], count = this.confirmed): Fact[] {
    const views = nodes.map((facts) => new Set(facts));
    return this.#writes.slice(0, count).flatMap((facts) =>
      facts.find((fact) => views.some((view) => !view.has(fact))) ?? []
    );
  }

  /** Returns the labels of the rejected writes that a node shows nevertheless. */
  findAppliedRejections(nodes: readonly (readonly Fact[])[]): string[] {
    const shown = new Set(nodes.flat().flatMap((fact) => fact.match(LABEL) ?? []));
    return [...this.#rejected].filter((label) => shown.has(label));
  }
}
