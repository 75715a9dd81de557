/** What `marmot verify` is asked for. */
import { EXIT, MarmotError } from "../../core/errors.ts";

export interface VerifyOptions {
  readonly table: string | undefined;
  /** the node whose rows go to all where they differ */
  readonly from: string | undefined;
}

export type VerifyRequested =
  | ({ readonly command: "verify"; readonly json: boolean } & VerifyOptions)
  | { readonly command: "verify-restore"; readonly json: boolean };

/** @param own the command's options, as Commander gives them. @throws MarmotError (usage) */
export function verifyRequested(own: Record<string, unknown>): VerifyRequested {
  const json = own.json === true;
  const [table, from] = [own.table, own.from] as (string | undefined)[];
  const isRepair = own.repair === true;
  if (own.restore === true) {
    if (table === undefined && from === undefined && !isRepair) return { command: "verify-restore", json };
    throw usage("Cannot use --restore together with --table, --repair or --from: it compares no tables.");
  }
  if ((from !== undefined) === isRepair) return { command: "verify", json, table, from };
  throw usage("Cannot repair: --repair and --from NODE go together. `marmot nodes` lists the nodes.");
}

function usage(message: string): MarmotError {
  return new MarmotError(message, EXIT.usage);
}
