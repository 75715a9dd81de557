/** Provides an in-memory registry for unit tests. */
import type { KeyValueRegistry } from "../../src/core/registry_client.ts";

/** An in-memory key-value store with change notifications, which stands in for the cluster's registry. */
export class Facts {
  readonly texts = new Map<string, string>();
  private readonly listeners = new Map<string, Set<() => void>>();

  /** Stores the result of `change`, unless it is undefined. Returns the current value. */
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
