/** Parses the options of `marmot restore`. */
import { EXIT, MarmotError } from "../../core/errors.ts";

export interface RestoreRequest {
  /** List the recovery points instead of restoring. */
  readonly list: boolean;
  /** Restore the running cluster instead of creating a file. `tables` limits the restore unless it is empty. */
  readonly cluster: boolean;
  readonly tables: readonly string[];
  /** The output path. It may be empty with `list` or `cluster`. */
  readonly to: string;
  readonly at: string | undefined;
  readonly snapshot: string | undefined;
  /** A cluster ID or ID prefix, for a store that contains several clusters. */
  readonly clusterId: string | undefined;
  readonly force: boolean;
  readonly dryRun: boolean;
}

/**
 * Validates the options that Commander parsed.
 * @throws MarmotError (usage)
 */
export function parseRestoreRequest(options: Record<string, unknown>, force: boolean): RestoreRequest {
  const [to, at, snapshot, clusterId] = [
    options.to,
    options.at,
    options.snapshot,
    options.clusterId,
  ] as (string | undefined)[];
  const [list, cluster] = [options.list === true, options.cluster === true];
  const tables = (options.table ?? []) as readonly string[];
  if (at !== undefined && snapshot !== undefined) {
    throw usage("Cannot use --at with --snapshot: these options are mutually exclusive.");
  }
  if (cluster && to !== undefined) throw usage("Cannot use --to with --cluster: these options are mutually exclusive.");
  if (cluster && clusterId !== undefined) {
    throw usage("Cannot use --cluster-id with --cluster: --db-path already identifies the cluster.");
  }
  if (!cluster && tables.length > 0) throw usage("Cannot use --table alone: it requires --cluster.");
  if (!list && !cluster && !to) {
    throw usage("Cannot restore: no destination. Use --to FILE, or --cluster to restore the running cluster.");
  }
  return { list, cluster, tables, to: to ?? "", at, snapshot, clusterId, force, dryRun: options.dryRun === true };
}

function usage(message: string): MarmotError {
  return new MarmotError(message, EXIT.usage);
}
