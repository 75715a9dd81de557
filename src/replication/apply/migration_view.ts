/** Defines what publishing and apply read of a node's migrations. migration/migrations.ts owns the state. */
import type { CollisionHandler } from "./id_collisions.ts";

export interface MigrationView {
  /** True while the tables have a migration that the cluster lacks. */
  readonly isPending: boolean;
  /** True if the node runs the job that `ParkedTables.awaitsRenumbering` asks for. */
  readonly canRenumber: boolean;
  /** Without it, two inserts with one ID are an ordinary conflict. */
  readonly collisions?: CollisionHandler | undefined;
  /** See `IdTurn.mayPublish`. */
  readonly mayPublish: (isAnnounced: boolean) => boolean;
}

/** For an engine outside a running node, such as one that replays a backup. */
export const NO_MIGRATION: MigrationView = {
  isPending: false,
  canRenumber: false,
  mayPublish: (isAnnounced) => !isAnnounced,
};
