/** Parses the arguments of `marmot merge`. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { MergeMode } from "../../sqlite/metadata/merge_policy.ts";

export interface MergeRequest {
  readonly table: string | undefined;
  readonly by: MergeMode | undefined;
  readonly max: string | undefined;
  readonly reset: boolean;
  readonly json: boolean;
}

/** @throws MarmotError (usage) */
export function parseMergeRequest(table: string | undefined, options: Record<string, unknown>): MergeRequest {
  const { by } = options;
  const [max, reset] = [options.max as string | undefined, options.reset === true];
  if (by !== undefined && by !== "column" && by !== "row") {
    throw new MarmotError(`Cannot merge by ${JSON.stringify(by)}: use --by column or --by row.`, EXIT.usage);
  }
  if ([by, max, reset || undefined].filter((action) => action !== undefined).length > 1) {
    throw new MarmotError("Cannot combine --by, --max and --reset: use only one of them.", EXIT.usage);
  }
  if (table === undefined && (max !== undefined || reset)) {
    const example = reset ? "--reset" : `--max ${max}`;
    throw new MarmotError(`Cannot use ${example} without a table: use \`marmot merge TABLE ${example}\`.`, EXIT.usage);
  }
  return { table, by, max, reset, json: options.json === true };
}
