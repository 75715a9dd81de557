/** Describes the effective configuration and the source of each value. */
import { type Config, type OptionKey, OPTIONS } from "./options.ts";
import { parseServerUrl } from "./value_parsers.ts";

export type Origin =
  | { readonly kind: "file"; readonly path: string; readonly line: number; readonly column: number }
  | { readonly kind: "variable"; readonly name: string }
  | { readonly kind: "inherited" | "in effect"; readonly name: string }
  | { readonly kind: "flag"; readonly name: string };

export interface EffectiveConfig {
  readonly config: Config;
  /** The source of every option that was set explicitly. */
  readonly origins: ReadonlyMap<OptionKey, Origin>;
}

/** Describes a source, for example "default", "--shards", "MARMOT_SHARDS" or "marmot.toml line 3". */
export function describeOrigin(origin: Origin | undefined): string {
  if (origin === undefined) return "default";
  if (origin.kind === "inherited") return "inherited from the cluster";
  return origin.kind === "file" ? `${origin.path} line ${origin.line}` : origin.name;
}

/** Names an option as the user set it: "--shards", "MARMOT_SHARDS" or "shards (marmot.toml line 3)". */
export function nameAsGiven(effective: EffectiveConfig, key: OptionKey): string {
  const origin = effective.origins.get(key);
  if (origin !== undefined && origin.kind !== "file") return origin.name;
  const name = OPTIONS.find((option) => option.key === key)?.tomlKey ?? key;
  return origin === undefined ? name : `${name} (${describeOrigin(origin)})`;
}

/** Returns the sources of all passwords and tokens, including those embedded in URLs. */
export function secretOrigins(effective: EffectiveConfig): Origin[] {
  const { config, origins } = effective;
  return OPTIONS.flatMap((option) => {
    const origin = origins.get(option.key);
    const value = config[option.key];
    const secret = option.secret || (option.url && Array.isArray(value) && value.some(hasCredentials));
    return secret && origin !== undefined ? [origin] : [];
  });
}

export function hasCredentials(url: string): boolean {
  return parseServerUrl(url)?.user !== undefined;
}
