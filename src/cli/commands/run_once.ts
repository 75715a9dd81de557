/**
 * `marmot run --once`: who of several nodes runs a command. The first one that asks does, and the registry says so; whoever
 * comes meanwhile waits until it is done, and one that comes later runs it itself.
 */
import { createHash } from "node:crypto";
import type { Broker, Registry } from "../../core/broker_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Node } from "../../node/node.ts";
import type { Clock, Runtime } from "../../core/runtime_interface.ts";
import { pollUntil } from "../../core/retry.ts";
import { type Heartbeat, withHeartbeat } from "../../core/heartbeat.ts";
import { jsonKey, type RegistryKey } from "../../core/registry_client.ts";
import { readClusterSchema, reportSchema } from "../../schema/admin.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { hex } from "../../wire/bytes.ts";

const LOOK_MS = 500;
/** Whoever runs it says this often that it lives, ms; after so long without a word its turn is over */
const BEAT_MS = 3_000;
const SILENT_MS = 15_000;

interface Waiting {
  readonly clock: Clock;
  readonly signal: AbortSignal;
}

interface Turn {
  /** of one process */
  readonly holder: string;
  readonly state: "runs" | "done" | "failed";
  /** another one at each sign of life */
  readonly beat: number;
}

export class Turns {
  private readonly key: RegistryKey<Turn | undefined>;
  private readonly holder: string;

  constructor(private readonly registry: Registry, command: string, private readonly runtime: Runtime) {
    const digest = createHash("sha256").update(command).digest("hex").slice(0, 32);
    this.key = jsonKey<Turn | undefined>(`once.${digest}`, undefined);
    this.holder = hex(runtime.random.bytes(8));
  }

  /** @returns whether this process is to run it; if not, another one has, while this one waited */
  async take(signal: AbortSignal): Promise<boolean> {
    const { clock } = this.runtime;
    let waitedFor: Turn | undefined;
    let heardAt = clock.now();
    for (;;) {
      const isSilent = waitedFor !== undefined && clock.now() > heardAt + SILENT_MS;
      const { holder, state, beat } = await this.change((turn) => {
        const isOver = turn === undefined ||
          (turn.state !== "runs" && (waitedFor === undefined || turn.state === "failed"));
        const isLost = isSilent && turn?.holder === waitedFor?.holder && turn?.beat === waitedFor?.beat;
        return isOver || isLost ? { holder: this.holder, state: "runs", beat: 0 } : undefined;
      });
      if (holder === this.holder) return true;
      if (state === "done") return false;
      if (waitedFor?.holder !== holder || waitedFor.beat !== beat) heardAt = clock.now();
      waitedFor = { holder, state, beat };
      await clock.sleep(LOOK_MS, signal);
    }
  }

  /** Says that it runs until `command` has ended, and then how. */
  async hold(command: () => Promise<number>): Promise<number> {
    const { clock, log } = this.runtime;
    const heartbeat: Heartbeat = {
      clock,
      intervalMs: BEAT_MS,
      send: () => this.change((turn) => turn?.holder === this.holder ? { ...turn, beat: turn.beat + 1 } : undefined),
      onError: (error) => log.debug("the others don't hear of the command for now", { error: String(error) }),
    };
    let state: Turn["state"] = "failed";
    try {
      const code = await withHeartbeat(heartbeat, command);
      if (code === 0) state = "done";
      return code;
    } finally {
      await this.change((turn) => turn?.holder === this.holder ? { ...turn, state } : undefined);
    }
  }

  private async change(change: (turn: Turn | undefined) => Turn | undefined): Promise<Turn> {
    const turn = await this.key.update(this.registry, change);
    if (turn !== undefined) return turn;
    throw new MarmotError("Cannot run a command once: the broker has no registry of the cluster.", EXIT.refused);
  }
}

/** Waits until a node has what the others had before the call, and they have its schema. */
export async function caughtUp(node: Node, { streams, registry }: Broker, waiting: Waiting): Promise<void> {
  const { clock, signal } = waiting;
  const ends = await Promise.all(streams.map((stream) => stream.state()));
  const { mode, agreed } = await readClusterSchema(registry);
  const db = openDatabase(node.dbPath, { readOnly: true, busyTimeoutMs: LOOK_MS });
  try {
    const isBehind = () => {
      if (ends.some(({ lastSequence }, shard) => (node.status().shards[shard]?.cursor ?? 0) < lastSequence)) {
        return true;
      }
      const { version, differs } = reportSchema(db);
      return mode === "replicated" && (version < agreed.version || differs.length > 0);
    };
    await pollUntil(() => !isBehind(), LOOK_MS, clock, signal);
  } finally {
    db.close();
  }
}
