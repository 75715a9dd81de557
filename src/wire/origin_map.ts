/**
 * Holds the state of every origin, so that the work for a message does not grow with the nodes that have departed.
 * Their entries must stay, because the acceptance rule would take a repeated message of a forgotten origin for a new one.
 */
export class OriginMap<State extends { readonly nonce: string; readonly number: number }> extends Map<string, State> {
  /** The origins that have published since any node last started. The others are idle. */
  readonly active: Map<string, State> = new Map();
  private readonly summaries = new Map<unknown, unknown>();

  constructor(entries: ReadonlyMap<string, State>) {
    super();
    for (const [origin, state] of entries) super.set(origin, state);
  }

  override set(origin: string, state: State): this {
    const last = this.get(origin);
    if (last?.nonce !== state.nonce) this.active.clear();
    if (!this.active.has(origin)) this.summaries.clear();
    // A migration closes the epochs of all origins, which does not make them active.
    if (this.active.has(origin) || last?.number !== state.number) this.active.set(origin, state);
    return super.set(origin, state);
  }

  /** Calls `summarize` with the idle origins, and reuses its result until they change or a node starts. */
  summarizeIdle<Summary>(summarize: (idle: readonly [string, State][]) => Summary): Summary {
    if (!this.summaries.has(summarize)) {
      this.summaries.set(summarize, summarize([...this].filter(([origin]) => !this.active.has(origin))));
    }
    return this.summaries.get(summarize) as Summary;
  }
}
