/** Defines what a node passes to each of its tasks. */
import type { Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { WakeSource } from "../core/task_runner.ts";
import type { Replication } from "../replication/replication.ts";
import type { NodePlace } from "../state/data_directory.ts";
import type { SiteLayout } from "../state/site_file.ts";

export interface NodeContext {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
}

export interface RunningContext extends NodeContext {
  readonly site: SiteLayout;
  /** Wakes a task after a commit by any process, or a change of the schema, a cursor or the connection. */
  readonly activity: WakeSource;
  /** Returns the replication loop of the current database session. */
  replication(): Replication;
}
