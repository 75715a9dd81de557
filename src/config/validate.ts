/** Validates combinations of options: mutually exclusive options and options that require others. */
import { hasPassword } from "../core/redaction.ts";
import { type Config, type OptionKey, OPTIONS } from "./options.ts";
import { type EffectiveConfig, nameAsGiven } from "./effective.ts";
import { parseTargetUrl } from "./proxy_options.ts";
import { parseHostPort, parseServerUrl } from "./value_parsers.ts";

const EXTERNAL_ONLY = [
  "natsUser",
  "natsPassword",
  "natsPasswordFile",
  "natsToken",
  "natsTokenFile",
  "natsCa",
  "natsCert",
  "natsKey",
] as const;
/** These options also apply to a leaf node's connection to its hub. */
const CLIENT_TLS: readonly OptionKey[] = ["natsCa", "natsCert", "natsKey"];
const BROKER_TLS = ["tlsCert", "tlsKey", "tlsCa"] as const;
const LISTENERS = ["listen", "clusterAddr", "leafAddr"] as const;
const EMBEDDED_ONLY = [...LISTENERS, "clusterName", "clusterPeers", "leafUrl", ...BROKER_TLS] as const;
const THIS_HOST: readonly unknown[] = ["0.0.0.0", "::", "127.0.0.1", "localhost"];
/** The first option of each pair requires the second. */
const DEPENDENCIES = [
  ["natsCert", "natsKey"],
  ["natsKey", "natsCert"],
  ["clusterPeers", "clusterAddr"],
  ["peers", "peerSecretFile"],
  ["peerSecretFile", "peers"],
  ["tlsCert", "tlsKey"],
  ["tlsKey", "tlsCa"],
  ["tlsCa", "tlsCert"],
  ["proxy", "proxyTarget"],
  ["proxyTarget", "proxy"],
] as const;

/**
 * Moves credentials from the nats_url addresses into their own options, so that the addresses are safe to print.
 * Ambiguous credentials stay in place and are reported by `findConflicts`.
 */
export function separateCredentials(effective: EffectiveConfig): EffectiveConfig {
  const { config, origins } = effective;
  const origin = origins.get("natsUrl");
  const [credentials, another] = listUrlCredentials(config.natsUrl);
  if (credentials === undefined || another !== undefined || origin === undefined) return effective;
  if (listAuthMethods(effective).length > 0) return effective;
  const { user, password } = credentials;
  const found: Partial<Config> = password === undefined
    ? { natsToken: user }
    : { natsUser: user, natsPassword: password };
  const natsUrl = config.natsUrl.map((text) => parseServerUrl(text)?.url ?? text);
  const moved = Object.keys(found).map((key) => [key as OptionKey, origin] as const);
  return { config: { ...config, ...found, natsUrl }, origins: new Map([...origins, ...moved]) };
}

/** Returns the options that were set and apply only to the embedded broker. */
export function findEmbeddedOnlyOptions(effective: EffectiveConfig): OptionKey[] {
  return EMBEDDED_ONLY.filter((key) => isOptionSet(effective, key));
}

/** Returns an error message for each invalid combination of options. */
export function findConflicts(effective: EffectiveConfig): string[] {
  const { config } = effective;
  const isSet = (key: OptionKey) => isOptionSet(effective, key);
  const name = (key: OptionKey) => nameAsGiven(effective, key);
  const found = [...findAuthConflicts(effective), ...findProxyConflicts(effective), ...findPeerConflicts(effective)];
  if (config.store !== undefined && hasStorePassword(config.store)) {
    found.push(
      `Cannot use ${name("store")} with a password in the URL: it would be printed. Use --store-secret-file. ` +
        "If the URL has no password, write each @ after its port as %40.",
    );
  }
  if (config.readOnly && config.backfill) {
    found.push(
      `Cannot use ${name("backfill")} with ${
        name("readOnly")
      }: a read-only replica publishes no rows. Remove one of them.`,
    );
  }
  for (const [key, needed] of DEPENDENCIES) {
    if (!isSet(key) || isSet(needed)) continue;
    // Name the missing option by its flag, which the library translates to its own option name.
    const { flag } = OPTIONS.find((option) => option.key === needed)!;
    found.push(`Cannot use ${name(key)} alone: it requires --${flag}.`);
  }
  if (config.natsUrl.length === 0) {
    for (const key of EXTERNAL_ONLY.filter(isSet)) {
      if (isSet("leafUrl") && CLIENT_TLS.includes(key)) continue;
      found.push(
        `Cannot use ${name(key)}: it applies only to an external NATS server. Set --nats-url, or remove the option.`,
      );
    }
    if (isSet("natsCredentials") && !isSet("leafUrl")) {
      found.push(
        `Cannot use ${name("natsCredentials")}: it requires nats_url or leaf_url. ` +
          "Set one of them, or remove the option; the embedded broker generates its own credentials.",
      );
    }
    if (isSet("tlsCert") && !LISTENERS.some(isSet)) {
      found.push(
        `Cannot use ${name("tlsCert")}: the broker has no listener for other machines. ` +
          "Set --listen, --cluster-addr or --leaf-addr.",
      );
    }
    if (config.replicas > 1 && !isSet("clusterAddr") && !isSet("leafUrl")) {
      found.push(
        `Cannot use ${name("replicas")}: a single embedded broker can store only one replica. ` +
          "Form a cluster with --cluster-addr and --cluster-peers, or set --nats-url.",
      );
    }
  } else {
    for (const key of findEmbeddedOnlyOptions(effective)) {
      found.push(
        `Cannot use ${name(key)} with ${name("natsUrl")}: it applies only to the embedded broker, ` +
          "which does not run when nats_url is set. Remove one of them.",
      );
    }
  }
  return found;
}

/** Also checks the parameters, because an endpoint's URL may be percent-encoded. */
function hasStorePassword(address: string): boolean {
  return [address, ...URL.parse(address)?.searchParams.values() ?? []].some(hasPassword);
}

/** An option at its default counts as unset, so that the output of `marmot config` can be loaded. */
export function isOptionSet({ config, origins }: EffectiveConfig, key: OptionKey): boolean {
  const defaultValue = OPTIONS.find((option) => option.key === key)?.default;
  return origins.has(key) && JSON.stringify(config[key]) !== JSON.stringify(defaultValue);
}

/** Any of the listed nodes may have to join, so none can have the options of a standalone broker. */
function findPeerConflicts(effective: EffectiveConfig): string[] {
  if (!isOptionSet(effective, "peers")) return [];
  const name = (key: OptionKey) => nameAsGiven(effective, key);
  return findEmbeddedOnlyOptions(effective).map((key) =>
    `Cannot use ${name(key)} with ${
      name("peers")
    }: the listed nodes set up their brokers themselves. Remove one of them.`
  );
}

function findProxyConflicts(effective: EffectiveConfig): string[] {
  const { proxy, proxyTarget = "", shards } = effective.config;
  if (proxy === undefined) return [];
  const name = (key: OptionKey) => nameAsGiven(effective, key);
  const [listen, target] = [parseHostPort(proxy), parseTargetUrl(proxyTarget)];
  const isSameHost = listen?.host === target?.host || [listen, target].every((end) => THIS_HOST.includes(end?.host));
  const found: string[] = [];
  if (listen?.port === target?.port && isSameHost) {
    found.push(`Cannot use ${name("proxyTarget")}: it is the proxy's own address. Give the application another port.`);
  }
  if (shards > 1) {
    found.push(
      `Cannot use ${name("proxy")} with ${name("shards")}: the write lease requires a cluster with one shard.`,
    );
  }
  return found;
}

function findAuthConflicts(effective: EffectiveConfig): string[] {
  const { config, origins } = effective;
  const name = (key: OptionKey) => nameAsGiven(effective, key);
  const methods = listAuthMethods(effective);
  const found: string[] = [];
  const distinct = listUrlCredentials(config.natsUrl);
  if (distinct.length > 1) {
    found.push(`Cannot use ${name("natsUrl")}: its addresses contain different credentials. Use --nats-user instead.`);
  } else if (distinct.length === 1) {
    found.push(
      `Cannot use credentials in ${name("natsUrl")} with ${
        methods.map(name).join(" and ")
      }: choose one authentication method.`,
    );
  }
  const [first, second] = methods;
  if (first !== undefined && second !== undefined) {
    found.push(`Cannot use ${name(first)} with ${name(second)}: choose one authentication method.`);
  }
  const password = (["natsPassword", "natsPasswordFile"] as const).find((key) => origins.has(key));
  if (config.natsUser !== undefined && password === undefined) {
    found.push(
      `Cannot use ${name("natsUser")} without a password. ` +
        "Set --nats-password-file or the variable MARMOT_NATS_PASSWORD.",
    );
  }
  if (config.natsUser === undefined && password !== undefined) {
    found.push(`Cannot use ${name(password)} without a user. Set --nats-user.`);
  }
  return found;
}

/** Returns one option for each configured authentication method. More than one is a conflict. */
function listAuthMethods({ origins }: EffectiveConfig): OptionKey[] {
  const passwords = (["natsPassword", "natsPasswordFile"] as const).filter((key) => origins.has(key));
  if (passwords.length === 0 && origins.has("natsUser")) return ["natsUser"];
  const others = (["natsToken", "natsTokenFile", "natsCredentials"] as const).filter((key) => origins.has(key));
  return [...passwords, ...others];
}

interface UrlCredentials {
  readonly user: string;
  readonly password: string | undefined;
}

/** Returns the distinct credentials embedded in the URLs. */
function listUrlCredentials(urls: readonly string[]): UrlCredentials[] {
  const found = new Map<string, UrlCredentials>();
  for (const text of urls) {
    const { user, password } = parseServerUrl(text) ?? {};
    if (user !== undefined) found.set(JSON.stringify([user, password]), { user, password });
  }
  return [...found.values()];
}
