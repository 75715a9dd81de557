/**
 * Implements a client for SFTP version 3, which all servers support. The connection runs through the system's `ssh`
 * program, which handles authentication and host verification using the user's keys, agent and configuration.
 */
import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";

const VERSION = 3;
/** The largest read or write that every server accepts in one packet. */
const CHUNK_BYTES = 32 * 1024;
const FOLDER_MODE = 0o700;
const FILE_MODE = 0o600;
/** Size of a packet's length, type and request ID. */
const HEAD_BYTES = 9;

const TYPE = {
  init: 1,
  open: 3,
  close: 4,
  read: 5,
  write: 6,
  fstat: 8,
  opendir: 11,
  readdir: 12,
  remove: 13,
  mkdir: 14,
  rmdir: 15,
  stat: 17,
  rename: 18,
  extended: 200,
  status: 101,
  handle: 102,
  data: 103,
  name: 104,
};
const OPEN = { read: 1, write: 2, create: 8, truncate: 16 };
const HAS = { size: 1, ids: 2, mode: 4, times: 8, extended: 0x80000000 };
const [OK, END, NO_SUCH_FILE] = [0, 1, 2];
const RENAME = "posix-rename@openssh.com";
const SYNC = "fsync@openssh.com";

/** An error status returned by the server. */
export class SftpRefusal extends Error {
  constructor(readonly code: number, message: string) {
    super(message);
  }

  get isMissing(): boolean {
    return this.code === NO_SUCH_FILE;
  }
}

/** The connection failed or was closed. The message contains ssh's error output, if any. */
export class SftpClosedError extends Error {}

interface Answer {
  readonly type: number;
  readonly body: Buffer;
}

type Field = number | bigint | string | Uint8Array;

export class SftpSession {
  private readonly waiting = new Map<number, PromiseWithResolvers<Answer>>();
  private readonly greeted = Promise.withResolvers<Answer>();
  private extensions: ReadonlySet<string> = new Set();
  private received: Buffer = Buffer.alloc(0);
  private lastId = 0;
  private said = "";
  private closed: Error | undefined;

  private constructor(private readonly ssh: ChildProcessWithoutNullStreams) {
    ssh.stdout.on("data", (data: Buffer) => this.receive(data));
    ssh.stderr.on("data", (data: Buffer) => this.said += data);
    // Wait for "close" rather than "exit", so that stderr has been read completely.
    ssh.on("close", (code) => this.end(new SftpClosedError(this.said.trim() || `ssh exited with code ${code}`)));
    ssh.on("error", (error) => this.end(error));
    ssh.stdin.on("error", () => {/* ssh has exited, which the handlers above report */});
  }

  /**
   * Starts ssh and performs the SFTP handshake.
   * @param args Arguments for ssh. The subsystem name is appended.
   * @throws SftpClosedError, or the error from starting ssh.
   */
  static async open(args: readonly string[]): Promise<SftpSession> {
    const session = new SftpSession(spawn("ssh", [...args, "sftp"], { stdio: "pipe" }));
    session.post(TYPE.init, [VERSION]);
    const { body } = await session.greeted.promise;
    // Do not keep the process alive. This must follow the handshake, because Deno has no handle to unref if ssh did not
    // start.
    session.ssh.unref();
    const names = new Fields(body.subarray(4));
    const extensions = new Set<string>();
    while (names.areLeft) {
      extensions.add(names.text());
      names.text();
    }
    session.extensions = extensions;
    return session;
  }

  get isClosed(): boolean {
    return this.closed !== undefined;
  }

  close(): void {
    this.ssh.kill();
    this.end(new SftpClosedError("the connection was closed"));
  }

  async write(path: string, data: Uint8Array): Promise<void> {
    const flags = OPEN.write | OPEN.create | OPEN.truncate;
    await this.withHandle(TYPE.open, [path, flags, HAS.mode, FILE_MODE], async (handle) => {
      const writing: Promise<Answer>[] = [];
      for (let at = 0; at < data.length; at += CHUNK_BYTES) {
        writing.push(this.ask(TYPE.write, [handle, BigInt(at), data.subarray(at, at + CHUNK_BYTES)]));
      }
      await Promise.all(writing);
      // Without a sync, a power failure could leave an empty file under the final name.
      if (this.extensions.has(SYNC)) await this.ask(TYPE.extended, [SYNC, handle]);
    });
  }

  async read(path: string): Promise<Uint8Array> {
    return await this.withHandle(TYPE.open, [path, OPEN.read, 0], async (handle) => {
      const { size } = attributes(new Fields((await this.ask(TYPE.fstat, [handle])).body));
      const content = new Uint8Array(size);
      const readPart = async (from: number) => {
        const to = Math.min(size, from + CHUNK_BYTES);
        for (let at = from; at < to;) {
          const part = new Fields((await this.ask(TYPE.read, [handle, BigInt(at), to - at])).body).bytes();
          content.set(part, at);
          at += part.length;
        }
      };
      await Promise.all(
        Array.from({ length: Math.ceil(size / CHUNK_BYTES) }, (_, part) => readPart(part * CHUNK_BYTES)),
      );
      return content;
    });
  }

  /** Returns the names in a directory, in no particular order. */
  async list(path: string): Promise<string[]> {
    return await this.withHandle(TYPE.opendir, [path], async (handle) => {
      const names: string[] = [];
      for (;;) {
        const answer = await this.ask(TYPE.readdir, [handle]).catch((error) => {
          if (error instanceof SftpRefusal && error.code === END) return undefined;
          throw error;
        });
        if (answer === undefined) return names.filter((name) => name !== "." && name !== "..");
        const fields = new Fields(answer.body);
        for (let left = fields.number(); left > 0; left--) {
          names.push(fields.text());
          fields.text();
          attributes(fields);
        }
      }
    });
  }

  /** Renames a file, replacing the destination if it exists. */
  async rename(from: string, to: string): Promise<void> {
    if (this.extensions.has(RENAME)) return void await this.ask(TYPE.extended, [RENAME, from, to]);
    await this.remove(to).catch(() => {/* the destination may not exist */});
    await this.ask(TYPE.rename, [from, to]);
  }

  async stat(path: string): Promise<void> {
    await this.ask(TYPE.stat, [path]);
  }

  async remove(path: string): Promise<void> {
    await this.ask(TYPE.remove, [path]);
  }

  async makeFolder(path: string): Promise<void> {
    await this.ask(TYPE.mkdir, [path, HAS.mode, FOLDER_MODE]);
  }

  /** Removes a directory. Fails if the directory is not empty. */
  async removeFolder(path: string): Promise<void> {
    await this.ask(TYPE.rmdir, [path]);
  }

  private async withHandle<T>(type: number, fields: Field[], action: (handle: Uint8Array) => Promise<T>): Promise<T> {
    const handle = new Fields((await this.ask(type, fields)).body).bytes();
    try {
      return await action(handle);
    } finally {
      if (!this.isClosed) await this.ask(TYPE.close, [handle]);
    }
  }

  private async ask(type: number, fields: Field[]): Promise<Answer> {
    if (this.closed !== undefined) throw this.closed;
    const id = this.lastId = (this.lastId + 1) >>> 0;
    const waiting = Promise.withResolvers<Answer>();
    this.waiting.set(id, waiting);
    this.post(type, [id, ...fields]);
    const answer = await waiting.promise;
    if (answer.type !== TYPE.status) return answer;
    const status = new Fields(answer.body);
    const code = status.number();
    if (code === OK) return answer;
    throw new SftpRefusal(code, status.areLeft ? status.text() : `status ${code}`);
  }

  private post(type: number, fields: Field[]): void {
    const parts = fields.flatMap((field) => {
      if (typeof field === "number") return [numberBytes(field)];
      if (typeof field === "bigint") {
        return [numberBytes(Number(field >> 32n)), numberBytes(Number(field & 0xffffffffn))];
      }
      const bytes = typeof field === "string" ? Buffer.from(field) : field;
      return [numberBytes(bytes.length), bytes];
    });
    const length = parts.reduce((sum, part) => sum + part.length, 1);
    this.ssh.stdin.write(Buffer.concat([numberBytes(length), Uint8Array.of(type), ...parts]));
  }

  private receive(data: Buffer): void {
    this.received = this.received.length === 0 ? data : Buffer.concat([this.received, data]);
    for (;;) {
      const { received } = this;
      const end = received.length < HEAD_BYTES ? Infinity : received.readUInt32BE(0) + 4;
      if (received.length < end) return;
      this.received = received.subarray(end);
      const type = received[4]!;
      // The handshake response has the protocol version in place of a request ID.
      if (type === TYPE.init + 1) this.greeted.resolve({ type, body: received.subarray(5, end) });
      const id = received.readUInt32BE(5);
      this.waiting.get(id)?.resolve({ type, body: received.subarray(HEAD_BYTES, end) });
      this.waiting.delete(id);
    }
  }

  private end(error: Error): void {
    this.closed ??= error;
    this.greeted.reject(this.closed);
    for (const { reject } of this.waiting.values()) reject(this.closed);
    this.waiting.clear();
  }
}

function numberBytes(value: number): Uint8Array {
  const bytes = Buffer.alloc(4);
  bytes.writeUInt32BE(value >>> 0);
  return bytes;
}

/** Reads the fields of a packet sequentially. */
class Fields {
  private at = 0;

  constructor(private readonly data: Buffer) {}

  get areLeft(): boolean {
    return this.at < this.data.length;
  }

  number(): number {
    this.at += 4;
    return this.data.readUInt32BE(this.at - 4);
  }

  bytes(): Uint8Array {
    const length = this.number();
    this.at += length;
    return this.data.subarray(this.at - length, this.at);
  }

  text(): string {
    return new TextDecoder().decode(this.bytes());
  }
}

/** Consumes a file attributes structure and returns the file size. */
function attributes(fields: Fields): { readonly size: number } {
  const flags = fields.number();
  const has = (flag: number) => (flags & flag) !== 0;
  const size = has(HAS.size) ? fields.number() * 2 ** 32 + fields.number() : 0;
  for (const flag of [HAS.ids, HAS.ids, HAS.mode, HAS.times, HAS.times]) if (has(flag)) fields.number();
  for (let left = has(HAS.extended) ? fields.number() : 0; left > 0; left--) {
    fields.text();
    fields.text();
  }
  return { size };
}
