/**
 * Implements a client for SFTP version 3, which all servers support. The connection runs through the system's `ssh`
 * program, which handles authentication and host verification using the user's keys, agent and configuration.
 */
import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { PRIVATE_DIRECTORY_MODE, PRIVATE_FILE_MODE } from "../../../runtime/files.ts";
import { recoverWorkingDirectory } from "../../../runtime/working_directory.ts";

const VERSION = 3;
/** The largest read or write that every server accepts in one packet. */
const CHUNK_BYTES = 32 * 1024;
/** Size of a packet's length, type and request ID. */
const HEADER_BYTES = 9;

const PACKET_TYPE = {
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
const OPEN_FLAG = { read: 1, write: 2, create: 8, truncate: 16 };
const ATTRIBUTE_FLAG = { size: 1, ids: 2, mode: 4, times: 8, extended: 0x80000000 };
const [OK, END_OF_FILE, NO_SUCH_FILE] = [0, 1, 2];
const RENAME_EXTENSION = "posix-rename@openssh.com";
const FSYNC_EXTENSION = "fsync@openssh.com";

/** An error status returned by the server. */
export class SftpStatusError extends Error {
  constructor(readonly code: number, message: string) {
    super(message);
  }

  get isMissing(): boolean {
    return this.code === NO_SUCH_FILE;
  }
}

/** The connection failed or was closed. The message contains ssh's error output, if any. */
export class SftpClosedError extends Error {}

interface SftpResponse {
  readonly type: number;
  readonly body: Buffer;
}

type Field = number | bigint | string | Uint8Array;

export class SftpSession {
  private readonly pending = new Map<number, PromiseWithResolvers<SftpResponse>>();
  private readonly handshake = Promise.withResolvers<SftpResponse>();
  private extensions: ReadonlySet<string> = new Set();
  private received: Buffer = Buffer.alloc(0);
  private lastId = 0;
  private stderr = "";
  private closeReason: Error | undefined;

  private constructor(private readonly ssh: ChildProcessWithoutNullStreams) {
    ssh.stdout.on("data", (data: Buffer) => this.receive(data));
    ssh.stderr.on("data", (data: Buffer) => this.stderr += data);
    // Wait for "close" rather than "exit", so that stderr has been read completely.
    ssh.on(
      "close",
      (code) => this.failPending(new SftpClosedError(this.stderr.trim() || `ssh exited with code ${code}`)),
    );
    ssh.on("error", (error) => this.failPending(error));
    ssh.stdin.on("error", () => {/* ssh has exited, which the handlers above report */});
  }

  /**
   * Starts ssh and performs the SFTP handshake.
   * @param args Arguments for ssh. The subsystem name is appended.
   * @param onProgress Called whenever the server sends data.
   * @throws SftpClosedError, or the error from starting ssh.
   */
  static async open(args: readonly string[], onProgress: () => void): Promise<SftpSession> {
    recoverWorkingDirectory();
    const session = new SftpSession(spawn("ssh", [...args, "sftp"], { stdio: "pipe" }));
    session.ssh.stdout.on("data", onProgress);
    session.sendPacket(PACKET_TYPE.init, [VERSION]);
    const { body } = await session.handshake.promise;
    // Do not keep the process alive. This must follow the handshake, because Deno has no handle to unref if ssh did not
    // start.
    session.ssh.unref();
    const names = new FieldReader(body.subarray(4));
    const extensions = new Set<string>();
    while (names.hasMore) {
      extensions.add(names.text());
      names.text();
    }
    session.extensions = extensions;
    return session;
  }

  get isClosed(): boolean {
    return this.closeReason !== undefined;
  }

  close(): void {
    this.ssh.kill();
    this.failPending(new SftpClosedError("the connection was closed"));
  }

  async write(path: string, data: Uint8Array): Promise<void> {
    const flags = OPEN_FLAG.write | OPEN_FLAG.create | OPEN_FLAG.truncate;
    await this.withHandle(PACKET_TYPE.open, [path, flags, ATTRIBUTE_FLAG.mode, PRIVATE_FILE_MODE], async (handle) => {
      const writes: Promise<SftpResponse>[] = [];
      for (let offset = 0; offset < data.length; offset += CHUNK_BYTES) {
        writes.push(
          this.request(PACKET_TYPE.write, [handle, BigInt(offset), data.subarray(offset, offset + CHUNK_BYTES)]),
        );
      }
      await Promise.all(writes);
      // Without a sync, a power failure could leave an empty file under the final name.
      if (this.extensions.has(FSYNC_EXTENSION)) await this.request(PACKET_TYPE.extended, [FSYNC_EXTENSION, handle]);
    });
  }

  async read(path: string): Promise<Uint8Array> {
    return await this.withHandle(PACKET_TYPE.open, [path, OPEN_FLAG.read, 0], async (handle) => {
      const { size } = readAttributes(new FieldReader((await this.request(PACKET_TYPE.fstat, [handle])).body));
      const content = new Uint8Array(size);
      const readPart = async (from: number) => {
        const to = Math.min(size, from + CHUNK_BYTES);
        for (let offset = from; offset < to;) {
          const part = new FieldReader(
            (await this.request(PACKET_TYPE.read, [handle, BigInt(offset), to - offset])).body,
          ).bytes();
          content.set(part, offset);
          offset += part.length;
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
    return await this.withHandle(PACKET_TYPE.opendir, [path], async (handle) => {
      const names: string[] = [];
      for (;;) {
        const response = await this.request(PACKET_TYPE.readdir, [handle]).catch((error) => {
          if (error instanceof SftpStatusError && error.code === END_OF_FILE) return undefined;
          throw error;
        });
        if (response === undefined) return names.filter((name) => name !== "." && name !== "..");
        const fields = new FieldReader(response.body);
        for (let remaining = fields.number(); remaining > 0; remaining--) {
          names.push(fields.text());
          fields.text();
          readAttributes(fields);
        }
      }
    });
  }

  /** Renames a file, replacing the destination if it exists. */
  async rename(from: string, to: string): Promise<void> {
    if (this.extensions.has(RENAME_EXTENSION)) {
      return void await this.request(PACKET_TYPE.extended, [RENAME_EXTENSION, from, to]);
    }
    await this.remove(to).catch(() => {/* the destination may not exist */});
    await this.request(PACKET_TYPE.rename, [from, to]);
  }

  async stat(path: string): Promise<void> {
    await this.request(PACKET_TYPE.stat, [path]);
  }

  async remove(path: string): Promise<void> {
    await this.request(PACKET_TYPE.remove, [path]);
  }

  async createDirectory(path: string): Promise<void> {
    await this.request(PACKET_TYPE.mkdir, [path, ATTRIBUTE_FLAG.mode, PRIVATE_DIRECTORY_MODE]);
  }

  /** Removes a directory. Fails if the directory is not empty. */
  async removeDirectory(path: string): Promise<void> {
    await this.request(PACKET_TYPE.rmdir, [path]);
  }

  private async withHandle<T>(type: number, fields: Field[], action: (handle: Uint8Array) => Promise<T>): Promise<T> {
    const handle = new FieldReader((await this.request(type, fields)).body).bytes();
    try {
      return await action(handle);
    } finally {
      if (!this.isClosed) await this.request(PACKET_TYPE.close, [handle]);
    }
  }

  private async request(type: number, fields: Field[]): Promise<SftpResponse> {
    if (this.closeReason !== undefined) throw this.closeReason;
    const id = this.lastId = (this.lastId + 1) >>> 0;
    const pending = Promise.withResolvers<SftpResponse>();
    this.pending.set(id, pending);
    this.sendPacket(type, [id, ...fields]);
    const response = await pending.promise;
    if (response.type !== PACKET_TYPE.status) return response;
    const status = new FieldReader(response.body);
    const code = status.number();
    if (code === OK) return response;
    throw new SftpStatusError(code, status.hasMore ? status.text() : `status ${code}`);
  }

  private sendPacket(type: number, fields: Field[]): void {
    const parts = fields.flatMap((field) => {
      if (typeof field === "number") return [encodeUint32(field)];
      if (typeof field === "bigint") {
        return [encodeUint32(Number(field >> 32n)), encodeUint32(Number(field & 0xffffffffn))];
      }
      const bytes = typeof field === "string" ? Buffer.from(field) : field;
      return [encodeUint32(bytes.length), bytes];
    });
    const length = parts.reduce((sum, part) => sum + part.length, 1);
    this.ssh.stdin.write(Buffer.concat([encodeUint32(length), Uint8Array.of(type), ...parts]));
  }

  private receive(data: Buffer): void {
    this.received = this.received.length === 0 ? data : Buffer.concat([this.received, data]);
    for (;;) {
      const { received } = this;
      const packetEnd = received.length < HEADER_BYTES ? Infinity : received.readUInt32BE(0) + 4;
      if (received.length < packetEnd) return;
      this.received = received.subarray(packetEnd);
      const type = received[4]!;
      // The handshake response has the protocol version in place of a request ID.
      if (type === PACKET_TYPE.init + 1) this.handshake.resolve({ type, body: received.subarray(5, packetEnd) });
      const id = received.readUInt32BE(5);
      this.pending.get(id)?.resolve({ type, body: received.subarray(HEADER_BYTES, packetEnd) });
      this.pending.delete(id);
    }
  }

  private failPending(error: Error): void {
    this.closeReason ??= error;
    this.handshake.reject(this.closeReason);
    for (const { reject } of this.pending.values()) reject(this.closeReason);
    this.pending.clear();
  }
}

function encodeUint32(value: number): Uint8Array {
  const bytes = Buffer.alloc(4);
  bytes.writeUInt32BE(value >>> 0);
  return bytes;
}

/** Reads the fields of a packet sequentially. */
class FieldReader {
  private offset = 0;

  constructor(private readonly data: Buffer) {}

  get hasMore(): boolean {
    return this.offset < this.data.length;
  }

  number(): number {
    this.offset += 4;
    return this.data.readUInt32BE(this.offset - 4);
  }

  bytes(): Uint8Array {
    const length = this.number();
    this.offset += length;
    return this.data.subarray(this.offset - length, this.offset);
  }

  text(): string {
    return new TextDecoder().decode(this.bytes());
  }
}

/** Consumes a file attributes structure and returns the file size. */
function readAttributes(fields: FieldReader): { readonly size: number } {
  const flags = fields.number();
  const has = (flag: number) => (flags & flag) !== 0;
  const size = has(ATTRIBUTE_FLAG.size) ? fields.number() * 2 ** 32 + fields.number() : 0;
  for (
    const flag of [
      ATTRIBUTE_FLAG.ids,
      ATTRIBUTE_FLAG.ids,
      ATTRIBUTE_FLAG.mode,
      ATTRIBUTE_FLAG.times,
      ATTRIBUTE_FLAG.times,
    ]
  ) if (has(flag)) fields.number();
  for (let remaining = has(ATTRIBUTE_FLAG.extended) ? fields.number() : 0; remaining > 0; remaining--) {
    fields.text();
    fields.text();
  }
  return { size };
}
