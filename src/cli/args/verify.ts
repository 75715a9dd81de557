/** Parses the options of `marmot verify`. */
import { EXIT, MarmotError } from "../../core/errors.ts";

export interface VerifyOptions {
  readonly table: string | undefined;
  /** The node whose rows replace differing rows on all other nodes. */
  readonly from: string | undefined;
}

export type VerifyInvocation =
  | ({ readonly command: "verify"; readonly json: boolean } & VerifyOptions)
  | { readonly command: "verify-restore"; readonly json: boolean };

/**
 * Validates the options that Commander parsed.
 * @throws MarmotError (usage)
 */
export function parseVerifyInvocation(options: Record<string, unknown>): VerifyInvocation {
  const json = options.json === true;
  const [table, from] = [options.table, options.from] as (string | undefined)[];
  const isRepair = options.repair === true;
  if (options.restore === true) {
    if (table === undefined && from === undefined && !isRepair) return { command: "verify-restore", json };
    throw usage(
      "Cannot use --restore with --table, --repair or --from: it tests the backup and does not compare tables.",
    );
  }
  if ((from !== undefined) === isRepair) return { command: "verify", json, table, from };
  throw usage("Cannot repair: --repair and --from NODE must be used together. Run `marmot nodes` to list the nodes.");
}

function usage(message: string): MarmotError {
  return new MarmotError(message, EXIT.usage);
}
