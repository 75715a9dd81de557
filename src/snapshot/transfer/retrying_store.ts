/** Lets a snapshot transfer outlast interruptions. The broker's store resumes an object when a call is repeated. */
import { retryBroker } from "../../core/retry.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import type { Store } from "../../core/store_interface.ts";

/** Wraps a store so that calls are retried indefinitely while the broker is unreachable, overloaded or restarting. */
export function withBrokerRetries(store: Store, clock: Clock): Store {
  return {
    description: store.description,
    get: (name, signal) => retryBroker(() => store.get(name, signal), clock, signal),
    has: (name, signal) => retryBroker(() => store.has(name, signal), clock, signal),
    list: (folder, signal) => retryBroker(() => store.list(folder, signal), clock, signal),
    put: (name, data, signal) => retryBroker(() => store.put(name, data, signal), clock, signal),
    remove: (name, signal) => retryBroker(() => store.remove(name, signal), clock, signal),
  };
}
