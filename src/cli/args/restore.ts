/** What `marmot restore` is asked for. */
import { EXIT, MarmotError } from "../../core/errors.ts";

export interface RestoreRequest {
  /** only show what there is */
  readonly list: boolean;
  /** the running cluster, and of it these tables, or all */
  readonly cluster: boolean;
  readonly tables: readonly string[];
  /** "" for any of these */
  readonly to: string;
  readonly at: string | undefined;
  readonly snapshot: string | undefined;
  /** of several in one store: its id, or how that begins */
  readonly clusterId: string | undefined;
  readonly force: boolean;
  readonly dryRun: boolean;
}

/** @param own the command's options, as Commander gives them. @throws MarmotError (usage) */
export function restoreRequest(own: Record<string, unknown>, force: boolean): RestoreRequest {
  const [to, at, snapshot, clusterId] = [own.to, own.at, own.snapshot, own.clusterId] as (string | undefined)[];
  const [list, cluster] = [own.list === true, own.cluster === true];
  const tables = (own.table ?? []) as readonly string[];
  if (at !== undefined && snapshot !== undefined) {
    throw usage("Cannot use --at together with --snapshot: give one of them.");
  }
  if (cluster && to !== undefined) throw usage("Cannot use --to together with --cluster: give one of them.");
  if (cluster && clusterId !== undefined) {
    throw usage("Cannot use --cluster-id together with --cluster: that one is the cluster of --db-path.");
  }
  if (!cluster && tables.length > 0) throw usage("Cannot use --table alone: it goes with --cluster.");
  if (!list && !cluster && !to) {
    throw usage("Cannot restore: the new database has no name. Give --to FILE, or --cluster for the running cluster.");
  }
  return { list, cluster, tables, to: to ?? "", at, snapshot, clusterId, force, dryRun: own.dryRun === true };
}

function usage(message: string): MarmotError {
  return new MarmotError(message, EXIT.usage);
}
