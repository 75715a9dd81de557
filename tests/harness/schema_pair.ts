/** Two nodes of the core whose schema travels, with a registry in memory. Time goes on with each step. */
import type { Registry } from "../../src/core/broker_interface.ts";
import { SCHEMA_MODE_KEY } from "../../src/schema/cluster_schema.ts";
import { SchemaReplicator } from "../../src/schema/replicator.ts";
import { type CoreMember, type CorePair, corePair, type CorePairOptions } from "./core_pair.ts";
import { settle } from "./core_node.ts";
import { MemoryKeyValueStore } from "./memory_registry.ts";
import { createRecordingLog } from "./recording_log.ts";

const STEP_MS = 500;
const ROUNDS = 32;

/** The facts of a cluster. */
export function memoryRegistry(): Registry & { readonly facts: Map<string, string> } {
  const facts = new MemoryKeyValueStore();
  return {
    facts: facts.values,
    agreeShards: () => Promise.resolve(),
    agreePlacement: (_table, proposal) => Promise.resolve(proposal),
    change: (key, change) => Promise.resolve(facts.change(key, change)),
    onChange: (key, listener) => facts.listen(key, listener),
    lease: () => Promise.resolve({ lost: new AbortController().signal, release: () => Promise.resolve() }),
  };
}

export interface SchemaPair extends CorePair {
  readonly registry: ReturnType<typeof memoryRegistry>;
  /** takes steps of both nodes until neither has anything to tell, and then publishes and applies all */
  travelled(...tables: string[]): Promise<void>;
  /** one of them takes steps, for so long */
  alone(member: CoreMember, ms: number): Promise<void>;
  /** how long rows of other nodes are to wait, ms */
  holds(member: CoreMember): number;
  /** why a node can't follow */
  problems(member: CoreMember): string[];
}

/** `hasOpened`: has somebody opened the database since this was asked last? Nobody can tell where it is left out. */
export type SchemaPairOptions = CorePairOptions & { readonly hasOpened?: (member: CoreMember) => boolean };

/** `await using pair = await schemaPair("CREATE TABLE …")` */
export async function schemaPair(schema: string, options: SchemaPairOptions = {}): Promise<SchemaPair> {
  const { hasOpened } = options;
  const pair = await corePair(schema, options);
  const registry = memoryRegistry();
  registry.facts.set(SCHEMA_MODE_KEY.name, "replicated");
  let [now, ids] = [0, 0];
  const travels = new Map<CoreMember, SchemaReplicator>();
  const { signal } = new AbortController();
  const of = (member: CoreMember) => {
    let travel = travels.get(member);
    if (travel !== undefined) return travel;
    const { node } = member;
    travel = new SchemaReplicator({
      db: node.db,
      runtime: {
        clock: { now: () => now, sleep: () => Promise.resolve() },
        log: createRecordingLog(),
        openings: () =>
          hasOpened && { any: () => hasOpened(member), areLeft: () => hasOpened(member), close: () => {} },
        random: { bytes: (length) => new Uint8Array(length).fill(0).map((_, i) => i > 3 ? 0 : ++ids >> (8 * i)) },
      },
      problems: node.problems,
      installed: () => node.installed,
      install: (change) => node.engine.install(change),
      between: (action) => action(),
      wake: () => {},
      signal,
    });
    travels.set(member, travel);
    travel.connect(registry);
    return travel;
  };
  const step = async (member: CoreMember) => {
    while (member.node.engine.scan().kind === "schema changed") member.node.install();
    of(member).step(now, true);
    await settle();
  };
  const alone = async (member: CoreMember, ms: number) => {
    for (const end = now + ms; now < end; now += STEP_MS) await step(member);
  };
  return {
    ...pair,
    registry,
    alone,
    holds: (member) => of(member).getApplyDelayMs(now),
    async travelled(...tables) {
      for (let round = 0; round < ROUNDS; round++) {
        now += STEP_MS;
        await step(pair.a);
        await step(pair.b);
      }
      // a connection that has not read the schema anew gives the columns that a table had
      for (const member of [pair.a, pair.b]) member.rows("SELECT count(*) FROM sqlite_schema");
      await pair.converged(...tables);
    },
    problems: ({ node }) =>
      node.problems.active.map(({ name, reason }) => name === null ? reason : `${name}: ${reason}`),
  };
}
