/** Defines classes of histories, so that the search for a mutant can skip the seeds that never exercise its rule. */
import type { Scenario } from "./scenario.ts";

export const FOCUSES = {
  schema: ({ kind }) => kind === "schema",
  triggers: ({ kind }) => kind === "triggers",
  restore: ({ weights }) => weights.restore! > 0,
  truncation: ({ weights }) => weights.loseTail! > 0,
  rollback: ({ weights }) => weights.travel! > 0,
  "two UNIQUE columns": ({ sql }) => sql.some((statement) => statement.includes("v UNIQUE, w UNIQUE")),
  image: ({ replicatesSchema }) => replicatesSchema,
} satisfies Record<string, (scenario: Scenario) => boolean>;

export type Focus = keyof typeof FOCUSES;
