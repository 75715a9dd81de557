/** The parsed arguments of commands that have no parser module of their own. */

export interface ClusterRequest {
  readonly action: "shrink" | "grow" | "take-over";
  /** what is lost by it is known */
  readonly force: boolean;
  /** with grow: how many brokers there are to be, as it was given */
  readonly brokers?: string | undefined;
}

export interface ConflictsRequest {
  readonly json: boolean;
  readonly table: string | undefined;
  readonly since: string | undefined;
  /** ids of those that are written back */
  readonly restore: readonly string[];
}

export interface InviteRequest {
  /** how many nodes may use it; one when left out */
  readonly uses: string | undefined;
  /** such as 2h */
  readonly expires: string | undefined;
  /** HOST:PORT where the new node reaches this machine */
  readonly address: string | undefined;
  /** List the active invitations instead of creating one. */
  readonly list?: boolean | undefined;
  /** ID of an invitation to revoke instead of creating one */
  readonly revoke?: string | undefined;
}

export interface WaitRequest {
  /** none: of what was written on this node */
  readonly position: string | undefined;
  readonly nodes: string | undefined;
  readonly timeout: string | undefined;
}
