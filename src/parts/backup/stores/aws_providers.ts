/**
 * Obtains credentials from a profile or role through the AWS SDK's providers, which also read `process.env` themselves.
 *
 * Instance metadata must not be contacted unless the store's address allows it. The SDK would do so in its default
 * provider chain, for a profile's `credential_source`, to find a missing region, and in the defaults mode `auto`.
 */
import { parseKnownFiles } from "@smithy/core/config";
import { untilAborted } from "../../../core/async.ts";
import { errorMessage } from "../../../core/errors.ts";
import {
  type AwsSession,
  CredentialsUnavailableError,
  DEFAULT_REGION,
  hasContainerRole,
  parseAddressingStyle,
  type Variables,
} from "./aws_credentials.ts";
import { rootCauseMessage } from "./retry.ts";
import { fetchUnlessStalled, StallTimer } from "./stall_timeout.ts";

const ignore = () => {};
/** The providers would print to the console. Their failures are also thrown. */
const logger = { debug: ignore, info: ignore, warn: ignore, error: ignore };
const clientConfig = { defaultsMode: "standard", requestHandler: { handle: sendRequest } } as const;
const METADATA_OPTIONS = { timeout: 5_000, maxRetries: 1, logger };
/** A profile with one of these settings supplies credentials. Others may only specify a region or an endpoint. */
const CREDENTIAL_SETTING = /^(aws_access_key_id|role_arn|credential_process|login_session|sso_\w+)$/;
/** Some providers keep only the text of a network error or an HTTP status. */
const TRANSIENT_FAILURE =
  /\bE(CONN[A-Z]+|TIMEDOUT|PIPE|NOTFOUND|AI_AGAIN|(HOST|NET)(UNREACH|DOWN))\b|TimeoutError|Throttling|IDPCommunicationError|socket hang up|request failed|status: (408|429|5\d\d)/;

type Profiles = Awaited<ReturnType<typeof parseKnownFiles>>;

export interface ProviderOptions {
  readonly variables: Variables;
  /** The region from the store's address or a variable. */
  readonly region: string | undefined;
  readonly allowsInstanceRole: boolean;
}

/** Uses the first configured source: web identity, the profile, the container's role or the instance's role. */
export async function loadSession(options: ProviderOptions): Promise<AwsSession> {
  const { variables } = options;
  const profiles = await parseKnownFiles(selectProfileFiles(variables));
  const name = variables.AWS_PROFILE || "default";
  if (variables.AWS_PROFILE && profiles[name] === undefined) throw new Error(`the profile ${name} does not exist`);
  const profile = profiles[name] ?? {};
  const { source, load } = selectProvider(name, profiles, options.region ?? profile.region ?? DEFAULT_REGION, options);
  using timer = new StallTimer();
  const credentials = await untilAborted(load(), timer.signal).catch((error) => {
    const message = `cannot get credentials from ${source}: ${errorMessage(error)}`;
    throw timer.signal.aborted || isTransient(error) ? new CredentialsUnavailableError(message) : new Error(message);
  });
  const endpoint = profiles[`services.${profile.services}`]?.["s3.endpoint_url"] ?? profile.endpoint_url;
  const addressingStyle = parseAddressingStyle(profile["s3.addressing_style"]);
  return { ...credentials, region: profile.region, endpoint, addressingStyle };
}

/** The SDK's description of an HTTP request. */
interface SdkRequest {
  readonly method: string;
  readonly protocol: string;
  readonly hostname: string;
  readonly port?: number;
  readonly path: string;
  readonly query?: Readonly<Record<string, string>>;
  readonly headers: Readonly<Record<string, string>>;
  readonly body?: Uint8Array | string;
}

/**
 * Sends requests to STS and SSO as the store sends its own, so that the same proxy and CAs apply. The container and
 * instance providers do not use it, because their addresses are local.
 */
async function sendRequest({ method, protocol, hostname, port, path, query = {}, headers, body }: SdkRequest) {
  const search = Object.entries(query).map((pair) => pair.map(encodeURIComponent).join("=")).join("&");
  const url = `${protocol}//${hostname}${port ? `:${port}` : ""}${path}${search && `?${search}`}`;
  const request = { method, headers, body, redirect: "manual" } as const;
  const answer = await fetchUnlessStalled(url, request, new AbortController().signal).catch((error) => {
    throw new Error(`the request failed: ${rootCauseMessage(error)}`);
  });
  const { status: statusCode, headers: responseHeaders } = answer.response;
  return { response: { statusCode, headers: Object.fromEntries(responseHeaders), body: answer.body } };
}

function isTransient(error: unknown): boolean {
  const { name, code, statusCode, $metadata } = Object(error);
  return TRANSIENT_FAILURE.test(
    `${name} ${code} ${errorMessage(error)} status: ${$metadata?.httpStatusCode ?? statusCode}`,
  );
}

/** A command may use its node's files, which `process.env` does not name. */
function selectProfileFiles({ AWS_CONFIG_FILE: config, AWS_SHARED_CREDENTIALS_FILE: credentials }: Variables) {
  return {
    ignoreCache: true,
    ...config ? { configFilepath: config } : {},
    ...credentials ? { filepath: credentials } : {},
  };
}

function selectProvider(
  name: string,
  profiles: Profiles,
  region: string,
  { variables, allowsInstanceRole }: ProviderOptions,
): { readonly source: string; readonly load: () => Promise<AwsSession> } {
  const mayUseMetadata = allowsInstanceRole && variables.AWS_EC2_METADATA_DISABLED?.toLowerCase() !== "true";
  const remedy = allowsInstanceRole ? "unset AWS_EC2_METADATA_DISABLED" : "add instance-role=true to the address";
  if (variables.AWS_WEB_IDENTITY_TOKEN_FILE) {
    return { source: "the web identity token", load: () => loadWebIdentity(region) };
  }
  if (Object.keys(profiles[name] ?? {}).some((setting) => CREDENTIAL_SETTING.test(setting))) {
    if (!mayUseMetadata && needsInstanceMetadata(name, profiles)) {
      throw new Error(`the profile ${name} needs the EC2 instance's role. To allow that, ${remedy}`);
    }
    return { source: `the profile ${name}`, load: () => loadProfile(name, region, variables) };
  }
  if (hasContainerRole(variables)) return { source: "the container's role", load: loadContainerRole };
  if (mayUseMetadata) return { source: "the instance's role", load: loadInstanceRole };
  throw new Error(`no access key, profile or role supplies credentials. To use the EC2 instance's role, ${remedy}`);
}

function needsInstanceMetadata(name: string, profiles: Profiles): boolean {
  const chain = new Set([name]);
  for (const link of chain) {
    const { credential_source: source, source_profile: next } = profiles[link] ?? {};
    if (source === "Ec2InstanceMetadata") return true;
    if (next !== undefined) chain.add(next);
  }
  return false;
}

async function loadWebIdentity(region: string): Promise<AwsSession> {
  const { fromTokenFile } = await import("@aws-sdk/credential-provider-web-identity");
  return await fromTokenFile({ logger, clientConfig: { ...clientConfig, region } })();
}

async function loadProfile(profile: string, region: string, variables: Variables): Promise<AwsSession> {
  const { fromIni } = await import("@aws-sdk/credential-provider-ini");
  const provider = fromIni({
    profile,
    ...selectProfileFiles(variables),
    logger,
    clientConfig,
    // The provider's default for this function ignores `clientConfig`.
    roleAssumerWithWebIdentity: async ({ RoleArn: roleArn, RoleSessionName: roleSessionName, WebIdentityToken }) => {
      const { fromWebToken } = await import("@aws-sdk/credential-provider-web-identity");
      const token = { roleArn, roleSessionName, webIdentityToken: WebIdentityToken };
      return await fromWebToken({ ...token, logger, clientConfig: { ...clientConfig, region } })();
    },
  });
  // A region in `clientConfig` would override the profile's `sso_region`.
  return await provider({ callerClientConfig: { region: () => Promise.resolve(region) } });
}

async function loadContainerRole(): Promise<AwsSession> {
  const { fromHttp } = await import("@aws-sdk/credential-provider-http");
  return await fromHttp(METADATA_OPTIONS)();
}

async function loadInstanceRole(): Promise<AwsSession> {
  const { fromInstanceMetadata } = await import("@smithy/credential-provider-imds");
  return await fromInstanceMetadata(METADATA_OPTIONS)();
}
