/** Tells all nodes which of them archives, and how far it has stored the blocks of uploads. */
import { jsonKey, RegistryKey } from "../core/registry_client.ts";
import type { Claim } from "../core/task_lease.ts";

/** The stored value is the claim itself. */
export const ARCHIVER_KEY = new RegistryKey<{ readonly claim?: Claim }>(
  "messages",
  (text) => text === undefined ? {} : { claim: JSON.parse(text) },
  ({ claim }) => JSON.stringify(claim),
);

/** The last archived sequence of the files' database. Versions up to 0.6 do not write it. */
export const ARCHIVED_KEY = jsonKey<number>("archived", 0);
