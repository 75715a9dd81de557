/** Decides what a node may do during a migration. See docs/internals/migrations.md#state. */

/**
 * How far this database is with a migration that the cluster lacks. While it is "undecided", it may still be left to the
 * registry. After that, only an "image" can publish it.
 */
export type LocalPhase = "none" | "uninstalled" | "undecided" | "image";

/** The migration in the stream. It is "due" once this node must apply another node's image before any later message. */
export type StreamPhase = "none" | "announced" | "due";

export interface MigrationState {
  readonly local: LocalPhase;
  readonly stream: StreamPhase;
  /** Who is changing the schema. The engine's view of the database is outdated until they have finished. */
  readonly changedBy: "nobody" | "application" | "job";
}

export type Activity = "scan" | "write" | "maintain" | "admit" | "confirm" | "catch up";

export function allows({ local, stream, changedBy }: MigrationState, activity: Activity): boolean {
  switch (activity) {
    case "scan":
      return changedBy !== "job";
    case "write":
      return changedBy === "nobody";
    case "maintain":
      // Repairs would publish rows, and a checkpoint of the migration's WAL would stop the lease's heartbeats.
      return local === "none" && stream === "none";
    case "admit":
      return local === "none";
    case "confirm":
      return local === "none" && stream !== "due";
    case "catch up":
      return stream !== "due";
  }
}
