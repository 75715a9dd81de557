/**
 * Opens the connections of the local channel. Its socket exists only while a client connects, because a program that
 * archives the application's directory fails on a socket. It cannot live elsewhere, because two containers may share
 * nothing but that directory. A client asks for it through a request file.
 */
import { once } from "node:events";
import { existsSync } from "node:fs";
import { createServer, type Server, type Socket } from "node:net";
import { join } from "node:path";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { errorCode, errorMessage } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";
import { moveEntry, writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { linkDemand } from "../runtime/link_demand.ts";
import { LISTEN_BACKLOG } from "../runtime/listen_backlog.ts";
import { answerRequests, setRequested } from "../runtime/request_file.ts";
import { Connection } from "./connection.ts";
import { type Address, openAddress } from "./protocol.ts";

const REQUEST_NAME = "channel.request";
/** The request file's name while nobody answers it. */
const CLOSED_NAME = "channel.closed";
const CONNECT_INTERVAL_MS = 5;
/** A node that takes longer to answer has been killed, or hangs. */
const CONNECT_ATTEMPTS = 2_000;
const OFFER_MS = 1_000;
/** A named pipe is not in the data directory. */
const IS_PERMANENT = process.platform === "win32";

/** @throws the error of the last attempt */
export async function connectChannel(folder: string, isCanceled: () => boolean): Promise<Connection> {
  using address = openAddress(folder);
  for (let attempt = 1;; attempt++) {
    try {
      return await Connection.open({ path: address.path });
    } catch (error) {
      const request = join(folder, REQUEST_NAME);
      // A new socket refuses connections between its creation and the call that makes it listen.
      const isAbsent = errorCode(error) === "ENOENT" || errorCode(error) === "ECONNREFUSED";
      if (!isAbsent || attempt === CONNECT_ATTEMPTS || isCanceled() || !existsSync(request)) {
        throw error;
      }
      setRequested(request, true);
      await sleep(CONNECT_INTERVAL_MS);
    }
  }
}

export class ChannelListener {
  private readonly address: Address;
  private readonly request: string;
  private readonly servers = new Set<Server>();
  private readonly closing = new AbortController();

  constructor(
    private readonly folder: string,
    private readonly accept: (socket: Socket) => void,
    private readonly log: Log,
  ) {
    this.address = openAddress(folder);
    this.request = join(folder, REQUEST_NAME);
  }

  async open(): Promise<void> {
    const closed = join(this.folder, CLOSED_NAME);
    if (existsSync(closed)) moveEntry(closed, this.request);
    if (!existsSync(this.request)) writeFileAtomic(this.request, "");
    this.removeSocket();
    await this.listen();
    const offer = () => existsSync(this.address.path) || this.listen();
    if (!IS_PERMANENT) void answerRequests(this.request, offer, (error) => this.warn(error), this.closing.signal);
  }

  close(): void {
    if (this.closing.signal.aborted) return;
    this.closing.abort();
    for (const server of this.servers) server.close();
    this.removeSocket();
    try {
      if (existsSync(this.request)) moveEntry(this.request, join(this.folder, CLOSED_NAME));
    } catch (error) {
      this.warn(error);
    }
    this.address[Symbol.dispose]();
  }

  private async listen(): Promise<void> {
    const server = createServer((socket) => {
      if (!IS_PERMANENT) this.removeSocket();
      linkDemand.record();
      this.accept(socket);
    });
    this.servers.add(server);
    if (!IS_PERMANENT) void this.withdraw(server);
    await once(server.listen({ path: this.address.path, backlog: LISTEN_BACKLOG }), "listening");
  }

  /** The name goes first, so that no connection is left in the queue. A client whose socket this removes asks again. */
  private async withdraw(server: Server): Promise<void> {
    for (const step of [() => this.removeSocket(), () => server.close()]) {
      await sleep(OFFER_MS, undefined, { ref: false });
      if (!this.closing.signal.aborted) step();
    }
    this.servers.delete(server);
  }

  private removeSocket(): void {
    try {
      if (!IS_PERMANENT) rmSync(this.address.path, { force: true });
    } catch (error) {
      this.warn(error);
    }
  }

  /** The node must still run, and shut down. */
  private warn(error: unknown): void {
    this.log.warn("cannot create or remove the socket in the data directory", { reason: errorMessage(error) });
  }
}
