/** Finds options that are valid but have no effect together with the other options. */
import { type Config, type OptionKey, OPTIONS } from "./options.ts";
import { type EffectiveConfig, nameAsGiven } from "./effective.ts";
import { isOptionSet } from "./validate.ts";

interface Rule {
  readonly keys: readonly OptionKey[];
  readonly applies: (config: Config) => boolean;
  readonly reason: string;
}

const RULES: readonly Rule[] = [
  {
    keys: ["join"],
    applies: ({ natsUrl }) => natsUrl.length > 0,
    reason: "--nats-url selects the broker. Remove that option to use the invitation",
  },
  {
    keys: ["broker", "brokerAddr", "advertiseAddr", "natsServer", "peers", "peerSecretFile"],
    applies: ({ natsUrl }) => natsUrl.length > 0,
    reason: "no embedded broker runs when --nats-url is set",
  },
  {
    keys: ["replaceAfter"],
    applies: ({ natsUrl, ephemeral }) => natsUrl.length > 0 && !ephemeral,
    reason: "no embedded broker runs when --nats-url is set",
  },
  {
    keys: ["clusterName"],
    applies: ({ clusterAddr }) => clusterAddr === undefined,
    reason: "it requires --cluster-addr",
  },
  {
    keys: [
      "proxyReady",
      "proxyForward",
      "proxyWrite",
      "proxyRead",
      "proxyReads",
      "proxyOffline",
      "proxyMaxHold",
      "proxyMaxBody",
      "proxyTrust",
    ],
    applies: ({ proxy }) => proxy === undefined,
    reason: "it requires --proxy",
  },
  { keys: ["httpTokenFile"], applies: ({ http }) => http === undefined, reason: "it requires --http" },
  {
    keys: ["storeKeyId", "storeSecret", "storeSecretFile", "storePassphraseFile", "snapshotKeep", "snapshotMaxAge"],
    applies: ({ store }) => store === undefined,
    reason: "it requires --store",
  },
  {
    keys: ["startOver"],
    applies: ({ create, store, natsUrl }) => !create && store === undefined && natsUrl.length > 0,
    reason: "it requires --create or --store",
  },
];

/** Returns a warning for each option that a node with this configuration ignores. */
export function describeIgnoredOptions(given: EffectiveConfig): string[] {
  return RULES.flatMap(({ keys, applies, reason }) =>
    applies(given.config) ? describeIgnored(given, keys, reason) : []
  );
}

/** Returns a warning for each option that the settings of a member's cluster have replaced. */
export function describeOverriddenOptions(given: EffectiveConfig, { config }: EffectiveConfig): string[] {
  const differs = (key: OptionKey) => JSON.stringify(given.config[key]) !== JSON.stringify(config[key]);
  return OPTIONS.filter(({ key }) => differs(key)).flatMap(({ key, flag }) =>
    describeIgnored(given, [key], `the inviting node's setting takes precedence. Use --${flag} to override it`)
  );
}

/** Returns a warning for each of these options that is set. */
export function describeIgnored(effective: EffectiveConfig, keys: readonly OptionKey[], reason: string): string[] {
  return keys.filter((key) => isOptionSet(effective, key)).map((key) =>
    `ignoring ${nameAsGiven(effective, key)}; ${reason}`
  );
}
