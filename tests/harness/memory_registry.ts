import type { KeyValueRegistry } from "../../src/core/registry_client.ts";

/** What nodes agree on by compare-and-set, in memory. */
export class Facts {
  readonly texts = new Map<string, string>();
  private readonly listeners = new Map<string, Set<() => void>>();

  /** @returns the text that stands */
  change(key: string, change: (text: string | undefined) => string | undefined): string | undefined {
    const next = change(this.texts.get(key));
    if (next === undefined) return this.texts.get(key);
    this.texts.set(key, next);
    for (const listener of [...this.listeners.get(key) ?? []]) listener();
    return next;
  }

  listen(key: string, listener: () => void): () => void {
    const known = this.listeners.get(key) ?? new Set();
    this.listeners.set(key, known.add(listener));
    return () => void known.delete(listener);
  }
}

export function registryOf(facts: Facts): KeyValueRegistry {
  return {
    change: (key, change) => Promise.resolve(facts.change(key, change)),
    onChange: (key, listener) => facts.listen(key, listener),
  };
}
