/**
 * `marmot run --once`: selects one of several nodes to run a command, using a lease in the registry.
 * The first node to acquire the lease runs the command, and nodes that arrive while it runs wait for the result. A node
 * that arrives after the command has finished runs it again.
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
const BEAT_MS = 3_000;
/** Another node may take over the lease after this long without a heartbeat. */
const SILENT_MS = 15_000;

interface Waiting {
  readonly clock: Clock;
  readonly signal: AbortSignal;
}

/** The lease as stored in the registry. */
interface Turn {
  /** A random ID of the process that holds the lease. */
  readonly holder: string;
  readonly state: "runs" | "done" | "failed";
  /** Incremented by each heartbeat. */
  readonly beat: number;
}

/** The cluster-wide lease for running one command line. */
export class Turns {
  private readonly key: RegistryKey<Turn | undefined>;
  private readonly holder: string;

  constructor(private readonly registry: Registry, command: string, private readonly runtime: Runtime) {
    const digest = createHash("sha256").update(command).digest("hex").slice(0, 32);
    this.key = jsonKey<Turn | undefined>(`once.${digest}`, undefined);
    this.holder = hex(runtime.random.bytes(8));
  }

  /**
   * Waits for the lease, taking it over if its holder fails or stops sending heartbeats.
   * @returns true if this process must run the command, or false if another process completed it during the wait
   */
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

  /** Runs `command` while sending heartbeats, then records whether it succeeded. Returns its exit code. */
  async hold(command: () => Promise<number>): Promise<number> {
    const { clock, log } = this.runtime;
    const heartbeat: Heartbeat = {
      clock,
      intervalMs: BEAT_MS,
      send: () => this.change((turn) => turn?.holder === this.holder ? { ...turn, beat: turn.beat + 1 } : undefined),
      onError: (error) => log.debug("cannot renew the command's lease", { error: String(error) }),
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
    throw new MarmotError("Cannot use --once: the broker has no cluster registry.", EXIT.refused);
  }
}

/** Waits until the node has applied everything published before the call, including replicated schema changes. */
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
