/** The parsed arguments of commands that have no parser module of their own. */

export interface ClusterRequest {
  readonly action: "shrink" | "grow" | "take-over";
  /** The operator accepts the possible data loss of a takeover. */
  readonly force: boolean;
  /** The target broker count for `grow`, not yet validated. */
  readonly brokers?: string | undefined;
}

export interface ConflictsRequest {
  readonly json: boolean;
  readonly table: string | undefined;
  readonly since: string | undefined;
  /** IDs of the conflicts whose losing changes should be reapplied. */
  readonly restore: readonly string[];
  /** IDs of the conflicts to mark as resolved. "all" selects every conflict that matches `table` and `since`. */
  readonly dismiss: readonly string[];
  /** List every entry, including resolved ones. */
  readonly all: boolean;
}

export interface DoctorRequest {
  readonly json: boolean;
  /** Apply the safe remedies before reporting. */
  readonly fix: boolean;
}

export interface IdsRequest {
  /** The table to which AUTOINCREMENT should be added. */
  readonly autoincrement: string | undefined;
  /** Stop adding AUTOINCREMENT automatically. */
  readonly manual: boolean;
}

export interface InviteRequest {
  /** The number of nodes that may use the invitation. Defaults to one. */
  readonly uses: string | undefined;
  /** A duration such as 2h. */
  readonly expires: string | undefined;
  /** The HOST:PORT at which the new node can reach this machine. */
  readonly address: string | undefined;
  /** List the active invitations instead of creating one. */
  readonly list?: boolean | undefined;
  /** The ID of an invitation to revoke instead of creating one. */
  readonly revoke?: string | undefined;
}

export interface WaitRequest {
  /** The position to wait for. If undefined, the command waits for this node's own writes. */
  readonly position: string | undefined;
  readonly nodes: string | undefined;
  readonly timeout: string | undefined;
}
