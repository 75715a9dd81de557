/** States what Marmot assumes of a runtime's sockets. e2e/runtime_conformance repeats it on each executable's runtime. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { existsSync, mkdirSync, statSync } from "node:fs";
import { type AddressInfo, connect, createServer, type NetConnectOpts, type Socket } from "node:net";
import { dirname } from "node:path";
import process from "node:process";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { createGatewayCertificates } from "../../../src/broker/gateway/certificate_authority.ts";
import { Connection } from "../../../src/channel/connection.ts";
import { openAddress } from "../../../src/channel/protocol.ts";
import { GATEWAY_SERVER_NAME } from "../../../src/nats/address.ts";
import { connectBunSocket, HAS_BUN_SOCKETS } from "../../../src/parts/proxy/bun_socket.ts";
import { connectDenoSocket, HAS_DENO_SOCKETS } from "../../../src/parts/proxy/deno_socket.ts";
import { LISTEN_BACKLOG } from "../../../src/runtime/listen_backlog.ts";
import { splice } from "../../../src/runtime/splice.ts";
import { createTlsAdapter } from "../../../src/runtime/tls.ts";
import { freePort } from "../../harness/servers/nats.ts";
import { Random } from "../../harness/runner/random.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const host = "127.0.0.1";
const MIB = 2 ** 20;
/** It is larger than the system's socket buffers. */
const DATA = randomBytes(12 * MIB);
/** Closing with an unread byte resets the connection. A server on Deno 2.6 would end it in order first. */
const RESETTING_SERVER = `
import socket
server = socket.create_server(("${host}", 0))
print(server.getsockname()[1])
server.accept()[0].recv(1)
`;

async function listen(accept: (socket: Socket) => unknown, path?: string) {
  const server = createServer({ allowHalfOpen: true }, accept);
  await once(server.listen({ ...path ? { path } : { host, port: 0 }, backlog: LISTEN_BACKLOG }), "listening");
  const address: NetConnectOpts = path ? { path } : { host, port: (server.address() as AddressInfo).port };
  return { address, [Symbol.dispose]: () => void server.close() };
}

type Open = (address: NetConnectOpts) => Promise<Connection>;

function openWith(connectSocket: typeof connectBunSocket): Open {
  return async (address) => new Connection(await connectSocket(host, (address as { port: number }).port));
}

const CLIENTS: Record<string, Open> = {
  "node:net": Connection.open,
  ...HAS_DENO_SOCKETS && { "Deno's API": openWith(connectDenoSocket) },
  ...HAS_BUN_SOCKETS && { "Bun's API": openWith(connectBunSocket) },
};

/** Returns the two ends of a connection, which outlives its listener. */
async function openPair(open: Open = Connection.open) {
  const accepted = Promise.withResolvers<Connection>();
  using listener = await listen((socket) => accepted.resolve(new Connection(socket, true)));
  const [client, server] = await Promise.all([open(listener.address), accepted.promise]);
  return { client, server, [Symbol.dispose]: () => [client, server].forEach((end) => end.destroy()) };
}

async function echo(socket: Socket): Promise<void> {
  const connection = new Connection(socket, true);
  for (let piece; (piece = await connection.read()) !== undefined;) await connection.write(piece);
  connection.end();
}

async function readSlowly(connection: Connection, length = Infinity): Promise<Buffer> {
  const pieces: Buffer[] = [];
  for (let piece; length > 0 && (piece = await connection.read()) !== undefined; length -= piece.length) {
    if (pieces.push(piece) % 8 === 1) await sleep(pieces.length === 1 ? 100 : 1);
  }
  return Buffer.concat(pieces);
}

/** Sends pieces of all sizes, some without waiting for the previous one, and reads their echo slowly. */
async function assertEchoes(address: NetConnectOpts): Promise<void> {
  const [connection, random] = [await Connection.open(address), new Random(1)];
  const echoed = readSlowly(connection, DATA.length);
  for (let at = 0; at < DATA.length;) {
    const written = connection.write(DATA.subarray(at, at += 1 + random.below(2 ** random.below(21))));
    if (random.below(3) === 0) await written;
  }
  assert.ok((await echoed.finally(() => connection.destroy())).equals(DATA));
}

test("TCP carries data intact in both directions under backpressure", async () => {
  using server = await listen(echo);
  await assertEchoes(server.address);
});

for (const platform of new Set([process.platform, "darwin"])) {
  test(`so does the local channel's socket in a directory with a long path, as on ${platform}`, async () => {
    await using folder = await tempFolder();
    const directory = folder.file("d".repeat(120));
    mkdirSync(directory);
    using address = openAddress(directory, platform);
    using _server = await listen(echo, address.path);
    assert.ok(existsSync(`${directory}/channel.sock`));
    using client = openAddress(directory, platform);
    await assertEchoes({ path: client.path });
  });
}

test("so does a tunnel between the adapter's own streams, which passes on the end of a connection", async () => {
  const tls = createTlsAdapter();
  const closed = Promise.withResolvers<void>();
  using server = await listen((socket) => echo(socket).then(closed.resolve));
  const { port } = server.address as { port: number };
  const entrance = await tls.listenPlain(
    LISTEN_BACKLOG,
    async (end) => splice(end, await tls.connectPlain(host, port)),
  );
  try {
    await assertEchoes({ host, port: entrance.port });
    await closed.promise;
    await assert.rejects(tls.connectPlain(host, await freePort()));
  } finally {
    entrance.close();
  }
});

test("so does a TLS tunnel, which selects a protocol and refuses an unknown authority", async () => {
  const [tls, port, protocols] = [createTlsAdapter(), await freePort(), ["echo"]];
  const [own, other] = [await createGatewayCertificates(), await createGatewayCertificates()];
  const options = { ...own, host, port, protocols, servername: GATEWAY_SERVER_NAME, handshakeTimeoutMs: 60_000 };
  // `splice` closes both connections after an error, which the comparison then reveals.
  const tolerateErrors = (socket: Socket) => socket.on("error", () => {});
  const selected: unknown[] = [];
  using server = await listen(echo);
  const gateway = await tls.listen(options, (stream, protocol) => {
    selected.push(protocol);
    splice(stream, tolerateErrors(connect(server.address)));
  });
  try {
    using entrance = await listen(async (socket) => splice(tolerateErrors(socket), await tls.connect(options)));
    await assertEchoes(entrance.address);
    assert.deepEqual(selected, protocols);
    await assert.rejects(tls.connect({ ...options, authority: other.authority }));
  } finally {
    gateway.close();
  }
});

for (const [api, open] of Object.entries(CLIENTS)) {
  test(`with ${api}, a peer that does not read stops the writer, and one that leaves releases it`, async () => {
    using pair = await openPair(open);
    const isAccepted = () =>
      Promise.race([pair.server.write(DATA.subarray(0, MIB)).then(() => true), sleep(200, false)]);
    for (let count = 0; await isAccepted(); count++) assert.ok(count < 128, "the runtime buffers without a limit");
    pair.client.destroy();
    await pair.server.write(DATA);
    while (!pair.server.isClosed) await sleep(1);
    assert.equal(pair.server.isBroken, true);
  });

  test(`with ${api}, a port without a listener refuses the connection`, async () => {
    await assert.rejects(open({ host, port: await freePort() }), { code: "ECONNREFUSED" });
  });

  test(`with ${api}, a half-closed connection still carries the response, and closing loses no data`, async () => {
    using pair = await openPair(open);
    const { client, server } = pair;
    void client.write(DATA);
    client.endWriting();
    assert.ok((await readSlowly(server)).equals(DATA));
    void server.write(DATA);
    server.end();
    assert.ok((await readSlowly(client)).equals(DATA));
    assert.equal(client.isBroken, false);
  });

  test(`with ${api}, the end of an idle connection is noticed without a read`, async () => {
    using pair = await openPair(open);
    const closed = new Promise<void>((resolve) => pair.client.onClose = resolve);
    pair.server.destroy();
    await closed;
    assert.equal(pair.client.isClosed, true);
  });

  test(`with ${api}, a reset does not look like the end of the data`, async () => {
    const server = spawn("python3", ["-uc", RESETTING_SERVER]);
    const [port] = await once(server.stdout, "data");
    const client = await open({ host, port: Number(port) });
    await client.write(DATA.subarray(0, 2));
    assert.equal(await client.read(), undefined);
    assert.equal(client.isBroken, true);
  });
}

test("a listener keeps accepting, names its peers, and has its port to itself until it closes", async () => {
  const peers = new Set<string | undefined>();
  const server = await listen((socket) => {
    peers.add(socket.remoteAddress);
    socket.destroy();
  });
  {
    using _open = server;
    for (let count = 0; count < 530; count++) {
      const connection = await Connection.open(server.address);
      await connection.read().finally(() => connection.destroy());
    }
    await assert.rejects(once(createServer().listen(server.address), "listening"), { code: "EADDRINUSE" });
  }
  assert.deepEqual([...peers], [host]);
  await sleep(0);
  await assert.rejects(Connection.open(server.address), { code: "ECONNREFUSED" });
});

test("the link that shortens a socket's path on macOS is private, and its removal spares the data directory", async () => {
  await using folder = await tempFolder();
  const directory = folder.file("d".repeat(120));
  mkdirSync(`${directory}/nats`, { recursive: true });
  const address = openAddress(directory, "darwin");
  const parent = dirname(dirname(address.path));
  assert.equal(statSync(parent).mode & 0o777, 0o700);
  address[Symbol.dispose]();
  assert.deepEqual([existsSync(parent), existsSync(`${directory}/nats`)], [false, true]);
});
