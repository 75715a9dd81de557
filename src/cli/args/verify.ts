/** Parses the options of `marmot verify`. */
import { EXIT, MarmotError } from "../../core/errors.ts";

export interface VerifyOptions {
  readonly table: string | undefined;
  /** The node whose rows replace differing rows on all other nodes. */
  readonly from: string | undefined;
}

export type VerifyRequested =
  | ({ readonly command: "verify"; readonly json: boolean } & VerifyOptions)
  | { readonly command: "verify-restore"; readonly json: boolean };

/**
 * Validates the options that Commander parsed.
 * @throws MarmotError (usage)
 */
export function verifyRequested(own: Record<string, unknown>): VerifyRequested {
  const json = own.json === true;
  const [table, from] = [own.table, own.from] as (string | undefined)[];
  const isRepair = own.repair === true;
  if (own.restore === true) {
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
