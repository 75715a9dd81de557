/** Implements a store in a directory on an SFTP server. */
import { clearTimeout, setTimeout } from "node:timers";
import { untilAborted } from "../../../core/async.ts";
import { errorCode, errorMessage, type MarmotError } from "../../../core/errors.ts";
import type { Store } from "../../../core/store_interface.ts";
import { type AttemptResult, type RequestFailure, retryRequest, storeError } from "./retry.ts";
import { chooseTempName, DirectoryTracker, isTempFile, parentDirectory } from "../../../snapshot/directory_tracking.ts";
import { SftpClosedError, SftpSession, SftpStatusError } from "./sftp_session.ts";
import { STALL_TIMEOUT_MS, StallTimer } from "./stall_timeout.ts";

/** An unused connection is closed after this long. */
const IDLE_TIMEOUT_MS = 10_000;
const STALL_SECONDS = STALL_TIMEOUT_MS / 1_000;

export interface SftpOptions {
  /** The host name, optionally prefixed with `user@`. */
  readonly host: string;
  readonly port?: string | undefined;
  /** An absolute path, or a path relative to the user's login directory. */
  readonly folder: string;
  /** Path of the private key. By default, ssh uses the user's keys and agent. */
  readonly key?: string | undefined;
  /** Path of the known_hosts file. By default, ssh uses the user's and the system's files. */
  readonly knownHosts?: string | undefined;
}

/** Patterns in ssh's error output that indicate a permanent failure, each with a reason and a remedy. */
const PERMANENT_SSH_ERRORS: readonly [RegExp, reason: string, advice: string][] = [
  [
    /HOST IDENTIFICATION HAS CHANGED|host key for .* has changed|REVOKED HOST KEY/i,
    "its host key has changed, which may indicate a man-in-the-middle attack",
    "If the server was reinstalled, add its new key to known_hosts.",
  ],
  [
    /host key verification failed|no .* host key is known/i,
    "its host key is not known",
    "Verify the server's key and add it to known_hosts, by connecting once with `ssh` or by running `ssh-keyscan`.",
  ],
  [/permission denied/i, "the server rejected the user or key", "Check the user and the key specified by key=FILE."],
  [/subsystem request failed/i, "the server does not support SFTP", "Enable SFTP on the server."],
];

export class SftpStore implements Store {
  readonly description: string;
  private readonly sshArgs: readonly string[];
  private session: Promise<SftpSession> | undefined;
  private readonly knownDirectories = new Set<string>();
  private readonly directories = new DirectoryTracker();
  private idleTimer: NodeJS.Timeout | undefined;
  private activeRequests = 0;
  /** The timers of running attempts. They share a connection, so any response is progress for all of them. */
  private readonly stallTimers = new Set<StallTimer>();

  constructor(private readonly options: SftpOptions) {
    const { host, port, folder, key, knownHosts } = options;
    this.description = `sftp://${host}${port === undefined ? "" : `:${port}`}${
      folder.startsWith("/") ? "" : "/~/"
    }${folder}`;
    this.sshArgs = [
      // Never prompt, and never accept an unknown host key.
      ...["BatchMode=yes", "StrictHostKeyChecking=yes"],
      // ssh must not give up on a slow link sooner than the stall timer does.
      ...[`ConnectTimeout=${STALL_SECONDS}`, `ServerAliveInterval=${STALL_SECONDS / 3}`, "ServerAliveCountMax=3"],
      ...["ClearAllForwardings=yes", "ForwardAgent=no"],
      ...knownHosts === undefined ? [] : [`UserKnownHostsFile="${knownHosts}"`, "GlobalKnownHostsFile=none"],
      ...key === undefined ? [] : [`IdentityFile="${key}"`, "IdentitiesOnly=yes"],
    ].flatMap((option) => ["-o", option]).concat(port === undefined ? [] : ["-p", port], "-s", "--", host);
  }

  async put(name: string, data: Uint8Array, signal: AbortSignal): Promise<void> {
    await this.request(signal, async (session) => {
      try {
        await this.write(session, name, data);
      } catch (error) {
        if (!(error instanceof SftpStatusError && error.isMissing)) throw error;
        // The directory may have been removed along with its last file.
        this.knownDirectories.clear();
        await this.write(session, name, data);
      }
      this.directories.recordAddition(name);
    });
  }

  private async write(session: SftpSession, name: string, data: Uint8Array): Promise<void> {
    await this.createDirectories(session, parentDirectory(name));
    const path = this.remotePath(name);
    const temporary = chooseTempName(path);
    await session.write(temporary, data);
    await session.rename(temporary, path);
  }

  async get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    return await this.request(signal, (session) => unlessMissing(session.read(this.remotePath(name)), undefined));
  }

  async has(name: string, signal: AbortSignal): Promise<boolean> {
    const exists = (session: SftpSession) => unlessMissing(session.stat(this.remotePath(name)).then(() => true), false);
    return await this.request(signal, exists);
  }

  async list(folder: string, signal: AbortSignal): Promise<string[]> {
    const names = await this.request(signal, async (session) => {
      // Require the root directory, so that an unmounted disk is not mistaken for an empty store.
      await session.stat(this.options.folder);
      return await unlessMissing(session.list(this.remotePath(folder)), []);
    });
    const complete = names.filter((name) => !isTempFile(name)).sort();
    this.directories.recordListing(folder, complete);
    return complete;
  }

  async remove(name: string, signal: AbortSignal): Promise<void> {
    await this.request(signal, async (session) => {
      await unlessMissing(session.remove(this.remotePath(name)), undefined);
      if (!this.directories.recordRemoval(name)) return;
      const folder = this.remotePath(parentDirectory(name));
      const remaining = await unlessMissing(session.list(folder), undefined);
      if (!remaining?.every(isTempFile)) return;
      for (const tempFile of remaining) await unlessMissing(session.remove(`${folder}/${tempFile}`), undefined);
      await unlessMissing(session.removeDirectory(folder), undefined);
      this.knownDirectories.delete(parentDirectory(name));
    });
  }

  private async createDirectories(session: SftpSession, folder: string): Promise<void> {
    if (folder === "" || this.knownDirectories.has(folder)) return;
    await session.stat(this.options.folder);
    const parts = folder.split("/");
    for (const index of parts.keys()) {
      const path = this.remotePath(parts.slice(0, index + 1).join("/"));
      await session.createDirectory(path).catch(async (error) => {
        // Most servers return only a generic failure if the directory already exists.
        if (!await session.stat(path).then(() => true, () => false)) throw error;
      });
    }
    this.knownDirectories.add(folder);
  }

  private remotePath(name: string): string {
    return `${this.options.folder}/${name}`;
  }

  private async request<T>(signal: AbortSignal, action: (session: SftpSession) => Promise<T>): Promise<T> {
    this.activeRequests++;
    clearTimeout(this.idleTimer);
    try {
      return await retryRequest(() => this.attempt(signal, action), (failure) => this.toError(failure), signal);
    } finally {
      this.activeRequests--;
      if (this.activeRequests === 0) {
        this.idleTimer = setTimeout(() => this.disconnect(), IDLE_TIMEOUT_MS);
        this.idleTimer.unref();
      }
    }
  }

  private async attempt<T>(
    signal: AbortSignal,
    action: (session: SftpSession) => Promise<T>,
  ): Promise<AttemptResult<T>> {
    signal.throwIfAborted();
    using timer = new StallTimer();
    this.stallTimers.add(timer);
    try {
      return { answer: await untilAborted(this.connect().then(action), AbortSignal.any([signal, timer.signal])) };
    } catch (error) {
      signal.throwIfAborted();
      if (error instanceof SftpStatusError) return classifyStatusError(error, this.options.folder);
      this.disconnect();
      return classifyConnectionError(error);
    } finally {
      this.stallTimers.delete(timer);
    }
  }

  private connect(): Promise<SftpSession> {
    return this.session ??= SftpSession.open(this.sshArgs, () => this.stallTimers.forEach((timer) => timer.restart()));
  }

  private disconnect(): void {
    this.session?.then((session) => session.close(), () => {/* the connection was never established */});
    this.session = undefined;
  }

  private toError(failure: RequestFailure): MarmotError {
    return storeError(this.description, failure, "Check the address.");
  }
}

function classifyStatusError(error: SftpStatusError, folder: string): RequestFailure {
  if (error.isMissing) {
    return { reason: `${folder} does not exist`, retryable: false, advice: "Create the directory or mount its disk." };
  }
  const advice = "Check the directory's owner and permissions. A full disk can also cause this error.";
  return { reason: `the server returned "${error.message}"`, retryable: false, advice };
}

function classifyConnectionError(error: unknown): RequestFailure {
  if (errorCode(error) === "ENOENT") {
    return { reason: "ssh is not installed on this machine", retryable: false, advice: "Install the OpenSSH client." };
  }
  const message = errorMessage(error);
  const known = error instanceof SftpClosedError
    ? PERMANENT_SSH_ERRORS.find(([pattern]) => pattern.test(message))
    : undefined;
  if (known !== undefined) return { reason: known[1], retryable: false, advice: known[2] };
  return { reason: message.split("\n").at(-1)!.trim().replace(/\.+$/, ""), retryable: true };
}

async function unlessMissing<T, Other>(request: Promise<T>, fallback: Other): Promise<T | Other> {
  try {
    return await request;
  } catch (error) {
    if (error instanceof SftpStatusError && error.isMissing) return fallback;
    throw error;
  }
}
