/** Parses the arguments of `marmot schema`. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { SchemaMode } from "../../schema/cluster_schema.ts";

export interface SchemaRequest {
  readonly mode: SchemaMode | undefined;
  readonly drop: string | undefined;
  readonly decide: boolean;
  readonly json: boolean;
}

/** @throws MarmotError (usage) */
export function parseSchemaRequest(mode: string | undefined, options: Record<string, unknown>): SchemaRequest {
  if (mode !== undefined && mode !== "local" && mode !== "replicated") {
    throw new MarmotError(
      `Cannot set the schema mode to ${JSON.stringify(mode)}: it must be local or replicated.`,
      EXIT.usage,
    );
  }
  const request: SchemaRequest = {
    mode,
    drop: options.drop as string | undefined,
    decide: options.decide === true,
    json: options.json === true,
  };
  if ([request.mode, request.drop, request.decide || undefined].filter((action) => action !== undefined).length > 1) {
    throw new MarmotError("Cannot combine a schema mode, --drop and --decide: use only one of them.", EXIT.usage);
  }
  return request;
}
