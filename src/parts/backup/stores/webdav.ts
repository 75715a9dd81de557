/** Implements a store in a directory on a WebDAV server. */
import type { MarmotError } from "../../../core/errors.ts";
import type { Store } from "../../../core/store_interface.ts";
import {
  type AttemptResult,
  isRetryableStatus,
  type RequestFailure,
  retryRequest,
  rootCauseMessage,
  storeError,
  TOO_LARGE,
} from "./retry.ts";
import { fetchUnlessStalled, type HttpRequest } from "./stall_timeout.ts";
import { chooseTempName, DirectoryTracker, isTempFile, parentDirectory } from "../../../snapshot/directory_tracking.ts";
import { isWebPage, parseResponse, textsAt } from "./xml.ts";

const STATUS = {
  ok: 200,
  multiStatus: 207,
  forbidden: 403,
  notFound: 404,
  notAllowed: 405,
  conflict: 409,
  locked: 423,
  badGateway: 502,
  full: 507,
};
/** Statuses that describe the state of a path. They are returned to the caller rather than treated as failures. */
const PATH_STATUSES: readonly number[] = [STATUS.notFound, STATUS.notAllowed, STATUS.conflict];
const PROPFIND_BODY = `<?xml version="1.0"?><propfind xmlns="DAV:"><prop><resourcetype/></prop></propfind>`;

export interface WebDavOptions {
  /** The directory's http:// or https:// URL, with a trailing slash. */
  readonly url: string;
  /** The address as the user specified it, without credentials. */
  readonly description: string;
  readonly user?: string | undefined;
  readonly password?: string | undefined;
}

interface HttpResult {
  readonly status: number;
  readonly data: Uint8Array;
}

export class WebDavStore implements Store {
  readonly description: string;
  private readonly headers: Readonly<Record<string, string>>;
  /** Directories that are known to exist. */
  private readonly knownDirectories = new Set<string>();
  private readonly directories = new DirectoryTracker();
  /** Behind a TLS proxy, Apache takes a destination URL for that of another server, and answers with status 502. */
  private movesByPath = false;

  constructor(private readonly options: WebDavOptions) {
    const { user, password = "", description } = options;
    this.description = description;
    const credentials = Buffer.from(`${user}:${password}`).toString("base64");
    this.headers = user === undefined ? {} : { authorization: `Basic ${credentials}` };
  }

  async put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void> {
    let status = await this.write(name, data, signal);
    if (!isOk(status)) {
      // The directory may have been removed along with its last file, or a successful response may have been lost.
      this.knownDirectories.clear();
      status = await this.write(name, data, signal);
    }
    if (isOk(status)) this.directories.recordAddition(name);
    else throw this.toError({ reason: `writing ${name} failed with status ${status}`, retryable: false });
  }

  /**
   * Uploads to a temporary name and then moves the file, because some servers expose partial uploads. Returns the last
   * HTTP status.
   */
  private async write(name: string, data: Uint8Array, signal: AbortSignal): Promise<number> {
    await this.createDirectories(parentDirectory(name), signal);
    const temporary = chooseTempName(name);
    const { status } = await this.request("PUT", temporary, signal, { body: data });
    if (!isOk(status)) return status;
    const url = this.buildUrl(name);
    const move = () => {
      const headers = { destination: this.movesByPath ? new URL(url).pathname : url, overwrite: "T" };
      return this.attempt("MOVE", temporary, signal, { headers });
    };
    const moved = await retryRequest(move, (failure) => this.toError(failure), signal);
    // WebDAV acknowledges a move with 201 or 204.
    if (moved.status === STATUS.ok && moved.data.length > 0) throw this.invalidResponseError(moved.status);
    return moved.status;
  }

  async get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    const { status, data } = await this.request("GET", name, signal);
    if (isOk(status) && isWebPage(data)) throw this.invalidResponseError(status);
    if (isOk(status)) return data;
    if (status === STATUS.notFound) return undefined;
    throw this.toError({ reason: `reading ${name} failed with status ${status}`, retryable: false });
  }

  async has(name: string, signal: AbortSignal): Promise<boolean> {
    const { status } = await this.request("HEAD", name, signal);
    if (isOk(status) || status === STATUS.notFound) return isOk(status);
    throw this.toError({ reason: `checking for ${name} failed with status ${status}`, retryable: false });
  }

  async list(folder: string, signal: AbortSignal): Promise<string[]> {
    const entries = await this.readDirectory(folder, signal);
    // A missing root directory means that the store is unavailable, not that it is empty.
    if (entries === undefined && await this.readDirectory("", signal) === undefined) throw this.missingRootError();
    const complete = (entries ?? []).filter((name) => !isTempFile(name)).sort();
    this.directories.recordListing(folder, complete);
    return complete;
  }

  async remove(name: string, signal: AbortSignal): Promise<void> {
    await this.request("DELETE", name, signal);
    if (!this.directories.recordRemoval(name)) return;
    const folder = parentDirectory(name);
    if (!(await this.readDirectory(folder, signal))?.every(isTempFile)) return;
    await this.request("DELETE", `${folder}/`, signal);
    this.knownDirectories.delete(folder);
  }

  /** Returns the names in a directory, or undefined if the directory does not exist. */
  private async readDirectory(folder: string, signal: AbortSignal): Promise<string[] | undefined> {
    const path = folder === "" ? "" : `${folder}/`;
    const headers = { depth: "1", "content-type": "application/xml" };
    const { status, data } = await this.request("PROPFIND", path, signal, { headers, body: PROPFIND_BODY });
    if (status === STATUS.notFound) return undefined;
    const found = textsAt(await parseResponse(data, "multistatus"), "response", "href")
      .map((href) => decodeURIComponent(new URL(href.trim(), this.options.url).pathname).replace(/\/+$/, ""));
    // The response includes the directory itself, which has the shortest path.
    const directoryPath = found.reduce((one, other) => other.length < one.length ? other : one, found[0] ?? "");
    if (status !== STATUS.multiStatus || found.length === 0 || !directoryPath.endsWith(folder)) {
      throw this.invalidResponseError(status);
    }
    return found.filter((path) => path !== directoryPath).map((path) => path.slice(directoryPath.length + 1));
  }

  /**
   * Creates a directory and its parents. Never creates the store's root, because an unmounted disk would then be
   * mistaken for an empty store.
   */
  private async createDirectories(folder: string, signal: AbortSignal): Promise<void> {
    const parts = folder.split("/");
    for (const index of parts.keys()) {
      const path = parts.slice(0, index + 1).join("/");
      if (path === "" || this.knownDirectories.has(path)) continue;
      const { status } = await this.request("MKCOL", `${path}/`, signal);
      if (status === STATUS.conflict || status === STATUS.notFound) throw this.missingRootError();
      // Apache also returns 403 if another client creates the directory concurrently.
      if (status === STATUS.forbidden && await this.readDirectory(path, signal) === undefined) {
        throw this.toError({ reason: "creating a directory failed with status 403", retryable: false });
      }
      this.knownDirectories.add(path);
    }
  }

  private buildUrl(path: string): string {
    return this.options.url + path.split("/").map(encodeURIComponent).join("/");
  }

  private request(method: string, path: string, signal: AbortSignal, init: HttpRequest = {}): Promise<HttpResult> {
    const attempt = () => this.attempt(method, path, signal, init);
    return retryRequest(attempt, (failure) => this.toError(failure), signal);
  }

  private async attempt(
    method: string,
    path: string,
    signal: AbortSignal,
    init: HttpRequest,
  ): Promise<AttemptResult<HttpResult>> {
    try {
      const { response, body: data } = await fetchUnlessStalled(this.buildUrl(path), {
        ...init,
        method,
        headers: { ...this.headers, ...init.headers },
        // Do not follow redirects, which could send the password to another server.
        redirect: "manual",
      }, signal);
      const { status, statusText } = response;
      const isPathStatus = PATH_STATUSES.includes(status) || method === "MKCOL" && status === STATUS.forbidden;
      if (response.ok || isPathStatus) return { answer: { status, data } };
      if (status === STATUS.full) {
        return { reason: "it is full", retryable: false, advice: "Free space on the server." };
      }
      // The status 502 may have had another cause, so a server that rejects a path gets URLs again.
      const isPathRejected = method === "MOVE" && new Headers(init.headers).get("destination")!.startsWith("/");
      if (method === "MOVE") this.movesByPath = !isPathRejected && status === STATUS.badGateway;
      const retryable = isRetryableStatus(status) || status === STATUS.locked || isPathRejected;
      const reason = `${method}: status ${status} ${statusText}`.trimEnd();
      return { reason, retryable, ...status === TOO_LARGE.status && { advice: TOO_LARGE.advice } };
    } catch (error) {
      signal.throwIfAborted();
      return { reason: rootCauseMessage(error), retryable: true };
    }
  }

  private invalidResponseError(status: number): MarmotError {
    return this.toError({
      reason: `the server did not return a valid WebDAV response (status ${status})`,
      retryable: false,
    });
  }

  private missingRootError(): MarmotError {
    const advice = "Create the directory or mount its disk.";
    return this.toError({ reason: "the directory does not exist", retryable: false, advice });
  }

  private toError(failure: RequestFailure): MarmotError {
    return storeError(this.description, failure, "Check the address, user and password.");
  }
}

function isOk(status: number): boolean {
  return status >= 200 && status < 300;
}
