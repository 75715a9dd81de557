/** Implements a store in a bucket on Amazon S3 or a compatible service. */
import { createHash } from "node:crypto";
import { untilAborted } from "../../../core/async.ts";
import { errorMessage, type MarmotError } from "../../../core/errors.ts";
import type { Store } from "../../../core/store_interface.ts";
import {
  type AddressingStyle,
  type AwsSession,
  CredentialsUnavailableError,
  DEFAULT_REGION,
  type SessionSource,
} from "./aws_credentials.ts";
import {
  type AttemptResult,
  isRetryableStatus,
  type RequestFailure,
  retryRequest,
  rootCauseMessage,
  storeError,
  TOO_LARGE,
} from "./retry.ts";
import { fetchUnlessStalled } from "./stall_timeout.ts";
import { isWebPage, parseResponse, textsAt } from "./xml.ts";

const NOT_FOUND = 404;
const NEEDS_VIRTUAL_HOST = /virtual.?host|PathStyleDomainForbidden/i;
const NOT_S3: RequestFailure = { reason: "the endpoint did not return a valid S3 response", retryable: false };

export interface S3Options {
  readonly bucket: string;
  /** The prefix of all object names. It is empty or ends with a slash. */
  readonly prefix: string;
  readonly region?: string | undefined;
  /** The URL of an S3-compatible service, such as https://s3.example. Defaults to Amazon S3. */
  readonly endpoint?: string | undefined;
  readonly addressingStyle?: AddressingStyle | undefined;
  readonly getSession: SessionSource;
}

/** Returns the bucket's URL, with a trailing slash. */
export function buildBucketUrl(
  bucket: string,
  region: string,
  endpoint: string | undefined,
  style?: AddressingStyle,
): string {
  const service = endpoint?.replace(/\/+$/, "") ??
    `https://s3.${region}.amazonaws.com${region.startsWith("cn-") ? ".cn" : ""}`;
  // Amazon's wildcard certificate does not cover a bucket name with dots.
  const isVirtual = style === undefined ? endpoint === undefined && !bucket.includes(".") : style === "virtual";
  return isVirtual ? `${service.replace("://", `://${bucket}.`)}/` : `${service}/${bucket}/`;
}

export class S3Store implements Store {
  readonly description: string;
  private readonly signingKeys = new Map<string, ArrayBuffer>();

  constructor(private readonly options: S3Options) {
    this.description = `s3://${options.bucket}/${options.prefix}`;
  }

  async put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void> {
    const body = await this.request("PUT", this.path(name), signal, data);
    // S3 acknowledges an upload with an empty body.
    if (new TextDecoder().decode(body).trim() !== "") throw this.toError(NOT_S3);
  }

  async get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    return await this.request("GET", this.path(name), signal);
  }

  async has(name: string, signal: AbortSignal): Promise<boolean> {
    return await this.request("HEAD", this.path(name), signal) !== undefined;
  }

  async list(folder: string, signal: AbortSignal): Promise<string[]> {
    const prefix = `${this.options.prefix}${folder}/`;
    const names: string[] = [];
    for (let continuationToken = "";;) {
      const query = new URLSearchParams({ "list-type": "2", delimiter: "/", prefix });
      if (continuationToken !== "") query.set("continuation-token", continuationToken);
      const listing = await parseResponse(await this.request("GET", `?${query}`, signal), "ListBucketResult");
      if (listing === undefined) throw this.toError(NOT_S3);
      const found = [...textsAt(listing, "Contents", "Key"), ...textsAt(listing, "CommonPrefixes", "Prefix")];
      names.push(...found.filter((name) => name.startsWith(prefix)).map((name) => name.slice(prefix.length)));
      [continuationToken = ""] = textsAt(listing, "NextContinuationToken");
      if (continuationToken !== "") continue;
      if (textsAt(listing, "IsTruncated")[0] !== "true") break;
      throw this.toError({ reason: "the endpoint truncated a listing without a continuation token", retryable: false });
    }
    return names.map((name) => name.replace(/\/$/, "")).filter((name) => name !== "").sort();
  }

  async remove(name: string, signal: AbortSignal): Promise<void> {
    await this.request("DELETE", this.path(name), signal);
  }

  private path(name: string): string {
    return `${this.options.prefix}${name}`.split("/").map(encodeURIComponent).join("/");
  }

  /** Sends a request with retries. Returns the response body, or undefined if the object does not exist. */
  private request(
    method: string,
    path: string,
    signal: AbortSignal,
    data: Uint8Array = new Uint8Array(),
  ): Promise<Uint8Array | undefined> {
    const attempt = () => this.attempt(method, path, signal, data);
    return retryRequest(attempt, (failure) => this.toError(failure), signal);
  }

  private async attempt(
    method: string,
    path: string,
    signal: AbortSignal,
    data: Uint8Array,
  ): Promise<AttemptResult<Uint8Array | undefined>> {
    const session = await this.getSession(signal);
    if ("reason" in session) return session;
    try {
      const { url, headers } = await this.sign(method, path, data, session);
      const request = { method, headers, ...(method === "PUT" ? { body: data } : {}) };
      const { response, body } = await fetchUnlessStalled(url, request, signal);
      if (response.ok) return isWebPage(body) ? NOT_S3 : { answer: body };
      const details = await parseResponse(body, "Error");
      const [code = `status ${response.status}`] = textsAt(details, "Code");
      const [message = ""] = textsAt(details, "Message");
      // A 404 for an upload, a listing or the bucket itself means that the address is wrong.
      const isObject = method !== "PUT" && !path.startsWith("?");
      if (response.status === NOT_FOUND && isObject && code !== "NoSuchBucket") return { answer: undefined };
      // Amazon S3 reports a stalled upload as RequestTimeout, with status 400.
      const retryable = isRetryableStatus(response.status) || code === "RequestTimeout";
      const reason = message === "" ? code : `${code}: ${message.replace(/\.+$/, "")}`;
      if (code === "RequestTimeTooSkewed") return { reason, retryable, advice: "Correct this machine's clock." };
      if (response.status === TOO_LARGE.status) return { reason, retryable, advice: TOO_LARGE.advice };
      if (!NEEDS_VIRTUAL_HOST.test(reason)) return { reason, retryable };
      return { reason, retryable, advice: "Add addressing-style=virtual to the store's address." };
    } catch (error) {
      signal.throwIfAborted();
      return { reason: rootCauseMessage(error), retryable: true };
    }
  }

  private async getSession(signal: AbortSignal): Promise<AwsSession | RequestFailure> {
    signal.throwIfAborted();
    try {
      return await untilAborted(this.options.getSession(), signal);
    } catch (error) {
      signal.throwIfAborted();
      const reason = errorMessage(error).replace(/[.\s]+$/, "");
      const retryable = error instanceof CredentialsUnavailableError;
      return { reason, retryable, advice: "Check the AWS_* variables and the files in ~/.aws." };
    }
  }

  private async sign(method: string, path: string, data: Uint8Array, session: AwsSession) {
    const { bucket, region = session.region ?? DEFAULT_REGION, endpoint = session.endpoint } = this.options;
    const { accessKeyId, secretAccessKey, sessionToken } = session;
    const { AwsV4Signer } = await import("aws4fetch");
    return await new AwsV4Signer({
      method,
      url: buildBucketUrl(bucket, region, endpoint, this.options.addressingStyle ?? session.addressingStyle) + path,
      headers: {
        // Signing the payload hash protects the body's integrity even without TLS.
        "x-amz-content-sha256": createHash("sha256").update(data).digest("hex"),
        // Object Lock requires a checksum. Unlike x-amz-checksum-*, every compatible service accepts this one.
        ...method === "PUT" ? { "content-md5": createHash("md5").update(data).digest("base64") } : {},
      },
      accessKeyId,
      secretAccessKey,
      sessionToken,
      service: "s3",
      region,
      cache: this.signingKeys,
    }).sign();
  }

  private toError(failure: RequestFailure): MarmotError {
    return storeError(this.description, failure, "Check the bucket, region, endpoint and access key.");
  }
}
