/** Provides the type of `Replication` at its former path. */
export type { Replication } from "./replication.ts";
