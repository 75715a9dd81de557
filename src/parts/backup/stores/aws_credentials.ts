/** Supplies the S3 store with credentials that are obtained on first use and renewed before they expire. */
import { existsSync } from "node:fs";
import { homedir } from "node:os";
import { join } from "node:path";

/**
 * Credentials are renewed this long before they expire, but not in the first half of their life. Without an expiration,
 * they are renewed at this interval.
 */
const RENEWAL_MS = 5 * 60_000;
/** The pause after a failed renewal, so that requests with valid credentials do not each wait for a failing service. */
const RENEWAL_RETRY_MS = 30_000;

export type Variables = Readonly<Record<string, string | undefined>>;

/** Whether the bucket is named in the URL's host or in its path. */
export type AddressingStyle = "virtual" | "path";

export function parseAddressingStyle(text: string | null | undefined): AddressingStyle | undefined {
  return text === "virtual" || text === "path" ? text : undefined;
}

export interface AwsSession {
  readonly accessKeyId: string;
  readonly secretAccessKey: string;
  readonly sessionToken?: string | undefined;
  readonly expiration?: Date | undefined;
  /** The profile's region and S3 settings. They apply unless the store's address or a variable specifies others. */
  readonly region?: string | undefined;
  readonly endpoint?: string | undefined;
  readonly addressingStyle?: AddressingStyle | undefined;
}

export type SessionSource = () => Promise<AwsSession>;

/** The service that issues credentials is unreachable or failing, so a later attempt may succeed. */
export class CredentialsUnavailableError extends Error {}

export const DEFAULT_REGION = "us-east-1";

/** Returns whether a profile or role may be configured, without loading the AWS libraries. */
export function mayHaveProfileOrRole(variables: Variables): boolean {
  const names = ["AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_WEB_IDENTITY_TOKEN_FILE"];
  if (names.some((name) => variables[name]) || hasContainerRole(variables)) return true;
  return ["config", "credentials"].some((name) => existsSync(join(variables.HOME || homedir(), ".aws", name)));
}

export function hasContainerRole(variables: Variables): boolean {
  return Boolean(variables.AWS_CONTAINER_CREDENTIALS_RELATIVE_URI || variables.AWS_CONTAINER_CREDENTIALS_FULL_URI);
}

/**
 * Caches the result of `load`. If a renewal fails, the previous credentials are used until they expire. From then on,
 * the error is thrown.
 */
export function withRenewal(load: SessionSource, now: () => number = Date.now): SessionSource {
  let cached: AwsSession | undefined;
  let renewAt = 0;
  let renewal: Promise<AwsSession> | undefined;
  const renew = async () => {
    try {
      cached = await load();
      const lifetimeMs = cached.expiration === undefined ? undefined : cached.expiration.getTime() - now();
      renewAt = now() + (lifetimeMs === undefined ? RENEWAL_MS : Math.max(lifetimeMs - RENEWAL_MS, lifetimeMs / 2));
    } catch (error) {
      if (cached?.expiration === undefined || cached.expiration.getTime() <= now()) throw error;
      renewAt = Math.min(now() + RENEWAL_RETRY_MS, cached.expiration.getTime());
    }
    return cached;
  };
  return async () => {
    if (cached !== undefined && now() < renewAt) return cached;
    return await (renewal ??= renew().finally(() => renewal = undefined));
  };
}
