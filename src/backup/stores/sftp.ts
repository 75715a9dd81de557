/** Implements a store in a directory on an SFTP server. */
import { clearTimeout, setTimeout } from "node:timers";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import { type Outcome, persistently, type Refusal, TIMEOUT_MS } from "./retry.ts";
import { DRAFT, FolderContents, folderOf, isDraft } from "./directory_tracking.ts";
import { SftpClosedError, SftpRefusal, SftpSession } from "./sftp_session.ts";

/** An unused connection is closed after this long. */
const IDLE_MS = 10_000;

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
const REFUSALS: readonly [RegExp, reason: string, advice: string][] = [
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
  private readonly ssh: readonly string[];
  private session: Promise<SftpSession> | undefined;
  private readonly made = new Set<string>();
  private readonly contents = new FolderContents();
  private idle: NodeJS.Timeout | undefined;
  private used = 0;

  constructor(private readonly options: SftpOptions) {
    const { host, port, folder, key, knownHosts } = options;
    this.description = `sftp://${host}${port === undefined ? "" : `:${port}`}${
      folder.startsWith("/") ? "" : "/~/"
    }${folder}`;
    this.ssh = [
      // Never prompt, and never accept an unknown host key.
      ...["BatchMode=yes", "StrictHostKeyChecking=yes", "ConnectTimeout=20", "ServerAliveInterval=15"],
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
        if (!(error instanceof SftpRefusal && error.isMissing)) throw error;
        // The directory may have been removed along with its last file.
        this.made.clear();
        await this.write(session, name, data);
      }
      this.contents.added(name);
    });
  }

  private async write(session: SftpSession, name: string, data: Uint8Array): Promise<void> {
    await this.makeFolders(session, folderOf(name));
    const path = this.pathOf(name);
    await session.write(path + DRAFT, data);
    await session.rename(path + DRAFT, path);
  }

  async get(name: string, signal: AbortSignal): Promise<Uint8Array | undefined> {
    return await this.request(signal, (session) => unlessMissing(session.read(this.pathOf(name)), undefined));
  }

  async has(name: string, signal: AbortSignal): Promise<boolean> {
    const found = (session: SftpSession) => unlessMissing(session.stat(this.pathOf(name)).then(() => true), false);
    return await this.request(signal, found);
  }

  async list(folder: string, signal: AbortSignal): Promise<string[]> {
    const names = await this.request(signal, async (session) => {
      // Require the root directory, so that an unmounted disk is not mistaken for an empty store.
      await session.stat(this.options.folder);
      return await unlessMissing(session.list(this.pathOf(folder)), []);
    });
    const whole = names.filter((name) => !isDraft(name)).sort();
    this.contents.listed(folder, whole);
    return whole;
  }

  async remove(name: string, signal: AbortSignal): Promise<void> {
    await this.request(signal, async (session) => {
      await unlessMissing(session.remove(this.pathOf(name)), undefined);
      if (!this.contents.removed(name)) return;
      const folder = this.pathOf(folderOf(name));
      const left = await unlessMissing(session.list(folder), undefined);
      if (!left?.every(isDraft)) return;
      for (const draft of left) await unlessMissing(session.remove(`${folder}/${draft}`), undefined);
      await unlessMissing(session.removeFolder(folder), undefined);
      this.made.delete(folderOf(name));
    });
  }

  private async makeFolders(session: SftpSession, folder: string): Promise<void> {
    if (folder === "" || this.made.has(folder)) return;
    await session.stat(this.options.folder);
    const parts = folder.split("/");
    for (const place of parts.keys()) {
      const path = this.pathOf(parts.slice(0, place + 1).join("/"));
      await session.makeFolder(path).catch(async (error) => {
        // Most servers return only a generic failure if the directory already exists.
        if (!await session.stat(path).then(() => true, () => false)) throw error;
      });
    }
    this.made.add(folder);
  }

  private pathOf(name: string): string {
    return `${this.options.folder}/${name}`;
  }

  private async request<T>(signal: AbortSignal, action: (session: SftpSession) => Promise<T>): Promise<T> {
    this.used++;
    clearTimeout(this.idle);
    try {
      return await persistently(() => this.attempt(signal, action), (refusal) => this.failure(refusal), signal);
    } finally {
      this.used--;
      if (this.used === 0) {
        this.idle = setTimeout(() => this.disconnect(), IDLE_MS);
        this.idle.unref();
      }
    }
  }

  private async attempt<T>(
    signal: AbortSignal,
    action: (session: SftpSession) => Promise<T>,
  ): Promise<Outcome<T>> {
    signal.throwIfAborted();
    const limit = AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]);
    const ended = Promise.withResolvers<never>();
    const end = () => ended.reject(limit.reason);
    limit.addEventListener("abort", end, { once: true });
    try {
      const working = this.connect().then(action);
      return { answer: await Promise.race([working, ended.promise]) };
    } catch (error) {
      signal.throwIfAborted();
      if (error instanceof SftpRefusal) return refusalOf(error, this.options.folder);
      this.disconnect();
      return unreachable(error);
    } finally {
      limit.removeEventListener("abort", end);
    }
  }

  private connect(): Promise<SftpSession> {
    return this.session ??= SftpSession.open(this.ssh);
  }

  private disconnect(): void {
    this.session?.then((session) => session.close(), () => {/* the connection was never established */});
    this.session = undefined;
  }

  private failure({ reason, mayPass, advice = "Try again later." }: Refusal): MarmotError {
    const [verb, code] = mayPass ? ["reach", EXIT.failure] as const : ["use", EXIT.refused] as const;
    return new MarmotError(`Cannot ${verb} the store ${this.description}: ${reason}. ${advice}`, code);
  }
}

function refusalOf(error: SftpRefusal, folder: string): Refusal {
  if (error.isMissing) {
    return { reason: `${folder} does not exist`, mayPass: false, advice: "Create the directory or mount its disk." };
  }
  const advice = "Check the directory's owner and permissions. A full disk can also cause this error.";
  return { reason: `the server returned "${error.message}"`, mayPass: false, advice };
}

function unreachable(error: unknown): Refusal {
  if (error instanceof Error && "code" in error && error.code === "ENOENT") {
    return { reason: "ssh is not installed on this machine", mayPass: false, advice: "Install the OpenSSH client." };
  }
  const said = errorMessage(error);
  const known = error instanceof SftpClosedError ? REFUSALS.find(([pattern]) => pattern.test(said)) : undefined;
  if (known !== undefined) return { reason: known[1], mayPass: false, advice: known[2] };
  return { reason: said.split("\n").at(-1)!.trim().replace(/\.+$/, ""), mayPass: true };
}

async function unlessMissing<T, Other>(asking: Promise<T>, otherwise: Other): Promise<T | Other> {
  try {
    return await asking;
  } catch (error) {
    if (error instanceof SftpRefusal && error.isMissing) return otherwise;
    throw error;
  }
}
