/** Implements a store in a directory on a WebDAV server. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import { type Outcome, persistently, reasonOf, type Refusal, TIMEOUT_MS } from "./retry.ts";
import { DRAFT, FolderContents, folderOf, isDraft } from "./directory_tracking.ts";
import { isWebPage, parseResponse, textsAt } from "./xml.ts";

const STATUS = {
  ok: 200,
  multiStatus: 207,
  forbidden: 403,
  notFound: 404,
  notAllowed: 405,
  conflict: 409,
  locked: 423,
  tooMany: 429,
  serverError: 500,
  full: 507,
};
/** Statuses that describe the state of a path. They are returned to the caller rather than treated as failures. */
const OF_PATH: readonly number[] = [STATUS.notFound, STATUS.notAllowed, STATUS.conflict];
const NAMES = `<?xml version="1.0"?><propfind xmlns="DAV:"><prop><resourcetype/></prop></propfind>`;

export interface WebDavOptions {
  /** The directory's http:// or https:// URL, with a trailing slash. */
  readonly url: string;
  /** The address as the user specified it, without credentials. */
  readonly description: string;
  readonly user?: string | undefined;
  readonly password?: string | undefined;
}

interface Answer {
  readonly status: number;
  readonly data: Uint8Array;
}

export class WebDavStore implements Store {
  readonly description: string;
  private readonly headers: Readonly<Record<string, string>>;
  /** Directories that are known to exist. */
  private readonly made = new Set<string>();
  private readonly contents = new FolderContents();

  constructor(private readonly options: WebDavOptions) {
    const { user, password = "", description } = options;
    this.description = description;
    const login = Buffer.from(`${user}:${password}`).toString("base64");
    this.headers = user === undefined ? {} : { authorization: `Basic ${login}` };
  }

  async put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void> {
    let status = await this.write(name, data, signal);
    if (!isOk(status)) {
      // The directory may have been removed along with its last file, or a successful response may have been lost.
      this.made.clear();
      status = await this.write(name, data, signal);
    }
    if (isOk(status)) this.contents.added(name);
    else throw this.failure({ reason: `writing ${name} failed with status ${status}`, mayPass: false });
  }

  /**
   * Uploads to a temporary name and then moves the file, because some servers expose partial uploads. Returns the last
   * HTTP status.
   */
  private async write(name: string, data: Uint8Array, signal: AbortSignal): Promise<number> {
    await this.make(folderOf(name), signal);
    const { status } = await this.request("PUT", name + DRAFT, signal, { body: data as Uint8Array<ArrayBuffer> });
    if (!isOk(status)) return status;
    const headers = { destination: this.urlOf(name), overwrite: "T" };
    const moved = await this.request("MOVE", name + DRAFT, signal, { headers });
    // WebDAV acknowledges a move with 201 or 204.
    if (moved.status === STATUS.ok && moved.data.length > 0) throw this.notWebDav(moved.status);
    return moved.status;
  }

  async get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    const { status, data } = await this.request("GET", name, signal);
    if (isOk(status) && isWebPage(data)) throw this.notWebDav(status);
    if (isOk(status)) return data;
    if (status === STATUS.notFound) return undefined;
    throw this.failure({ reason: `reading ${name} failed with status ${status}`, mayPass: false });
  }

  async has(name: string, signal: AbortSignal): Promise<boolean> {
    const { status } = await this.request("HEAD", name, signal);
    if (isOk(status) || status === STATUS.notFound) return isOk(status);
    throw this.failure({ reason: `checking for ${name} failed with status ${status}`, mayPass: false });
  }

  async list(folder: string, signal: AbortSignal): Promise<string[]> {
    const names = await this.names(folder, signal);
    // A missing root directory means that the store is unavailable, not that it is empty.
    if (names === undefined && await this.names("", signal) === undefined) throw this.missing();
    const whole = (names ?? []).filter((name) => !isDraft(name)).sort();
    this.contents.listed(folder, whole);
    return whole;
  }

  async remove(name: string, signal: AbortSignal): Promise<void> {
    await this.request("DELETE", name, signal);
    if (!this.contents.removed(name)) return;
    const folder = folderOf(name);
    if (!(await this.names(folder, signal))?.every(isDraft)) return;
    await this.request("DELETE", `${folder}/`, signal);
    this.made.delete(folder);
  }

  /** Returns the names in a directory, or undefined if the directory does not exist. */
  private async names(folder: string, signal: AbortSignal): Promise<string[] | undefined> {
    const path = folder === "" ? "" : `${folder}/`;
    const headers = { depth: "1", "content-type": "application/xml" };
    const { status, data } = await this.request("PROPFIND", path, signal, { headers, body: NAMES });
    if (status === STATUS.notFound) return undefined;
    const found = textsAt(parseResponse(data, "multistatus"), "response", "href")
      .map((href) => decodeURIComponent(new URL(href.trim(), this.options.url).pathname).replace(/\/+$/, ""));
    // The response includes the directory itself, which has the shortest path.
    const own = found.reduce((one, other) => other.length < one.length ? other : one, found[0] ?? "");
    if (status !== STATUS.multiStatus || found.length === 0 || !own.endsWith(folder)) {
      throw this.notWebDav(status);
    }
    return found.filter((path) => path !== own).map((path) => path.slice(own.length + 1));
  }

  /**
   * Creates a directory and its parents. Never creates the store's root, because an unmounted disk would then be
   * mistaken for an empty store.
   */
  private async make(folder: string, signal: AbortSignal): Promise<void> {
    const parts = folder.split("/");
    for (const place of parts.keys()) {
      const path = parts.slice(0, place + 1).join("/");
      if (path === "" || this.made.has(path)) continue;
      const { status } = await this.request("MKCOL", `${path}/`, signal);
      if (status === STATUS.conflict || status === STATUS.notFound) throw this.missing();
      // Apache also returns 403 if another client creates the directory concurrently.
      if (status === STATUS.forbidden && await this.names(path, signal) === undefined) {
        throw this.failure({ reason: "creating a directory failed with status 403", mayPass: false });
      }
      this.made.add(path);
    }
  }

  private urlOf(path: string): string {
    return this.options.url + path.split("/").map(encodeURIComponent).join("/");
  }

  private request(method: string, path: string, signal: AbortSignal, init: RequestInit = {}): Promise<Answer> {
    const attempt = () => this.attempt(method, path, signal, init);
    return persistently(attempt, (refusal) => this.failure(refusal), signal);
  }

  private async attempt(
    method: string,
    path: string,
    signal: AbortSignal,
    init: RequestInit,
  ): Promise<Outcome<Answer>> {
    try {
      const response = await fetch(this.urlOf(path), {
        ...init,
        method,
        headers: { ...this.headers, ...init.headers },
        // Do not follow redirects, which could send the password to another server.
        redirect: "manual",
        signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]),
      });
      const { status, statusText } = response;
      const data = new Uint8Array(await response.arrayBuffer());
      const isOfPath = OF_PATH.includes(status) || method === "MKCOL" && status === STATUS.forbidden;
      if (response.ok || isOfPath) return { answer: { status, data } };
      if (status === STATUS.full) return { reason: "it is full", mayPass: false, advice: "Free space on the server." };
      const mayPass = status >= STATUS.serverError || status === STATUS.tooMany || status === STATUS.locked;
      return { reason: `${method}: status ${status} ${statusText}`.trimEnd(), mayPass };
    } catch (error) {
      signal.throwIfAborted();
      return { reason: reasonOf(error), mayPass: true };
    }
  }

  private notWebDav(status: number): MarmotError {
    return this.failure({
      reason: `the server did not return a valid WebDAV response (status ${status})`,
      mayPass: false,
    });
  }

  private missing(): MarmotError {
    const advice = "Create the directory or mount its disk.";
    return this.failure({ reason: "the directory does not exist", mayPass: false, advice });
  }

  private failure({ reason, mayPass, advice = "Check the address, user and password." }: Refusal): MarmotError {
    const [verb, what, code] = mayPass
      ? ["reach", "Try again later.", EXIT.failure] as const
      : ["use", advice, EXIT.refused] as const;
    return new MarmotError(`Cannot ${verb} the store ${this.description}: ${reason}. ${what}`, code);
  }
}

function isOk(status: number): boolean {
  return status >= 200 && status < 300;
}
