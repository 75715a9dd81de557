/** Tests how the S3 and WebDAV stores interpret responses. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import { type AddressInfo, createServer as createTcpServer, type Socket } from "node:net";
import { platform } from "node:process";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { S3Store } from "../../src/backup/stores/s3.ts";
import { fetchUnlessStalled } from "../../src/backup/stores/stall_timeout.ts";
import { WebDavStore } from "../../src/backup/stores/webdav.ts";

const SIGNAL = new AbortController().signal;
const INVALID = /did not return a valid (S3|WebDAV) response/;

const getSession = () => Promise.resolve({ accessKeyId: "id", secretAccessKey: "secret" });

/** Starts a server that sends the same response to every request. */
function respondWith(status: number, body: string) {
  return serve((response) => response.writeHead(status).end(body));
}

/** Starts a server that calls `respond` after it has received a request. */
async function serve(respond: (response: ServerResponse) => void) {
  const server = createServer((request, response) => {
    request.resume().on("end", () => respond(response.setHeader("connection", "close")));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  return {
    endpoint,
    s3: new S3Store({ bucket: "b", prefix: "", region: "r", endpoint, getSession }),
    webdav: new WebDavStore({ url: `${endpoint}/`, description: endpoint }),
    [Symbol.dispose]: () => void server.close(),
  };
}

test("rejects a web page as a listing, an object or the acknowledgement of an upload", async () => {
  using server = await respondWith(200, "<!doctype html><title>Sign in</title>");
  for (const store of [server.s3, server.webdav]) {
    await assert.rejects(store.list("f", SIGNAL), INVALID);
    await assert.rejects(store.get("f/a", SIGNAL), INVALID);
    await assert.rejects(store.put("f/a", new Uint8Array(1), SIGNAL), INVALID);
  }
});

test("does not read an invalid or incomplete response as a bucket listing", async () => {
  for (const body of ["", "{}", "<ListAllMyBucketsResult/>", "<ListBucketResult><Contents><Key>f/a</Key>"]) {
    using server = await respondWith(200, body);
    await assert.rejects(server.s3.list("f", SIGNAL), INVALID, body);
  }
  using server = await respondWith(200, "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>");
  await assert.rejects(server.s3.list("f", SIGNAL), /truncated a listing/);
});

test("reads CDATA, entities, comments and namespace prefixes in listings", async () => {
  using bucket = await respondWith(
    200,
    `<ListBucketResult><Contents><Key><![CDATA[f/a]]></Key></Contents><!-- <Key>f/x</Key> -->
      <CommonPrefixes><Prefix>f/b&amp;c/</Prefix></CommonPrefixes><NextContinuationToken/></ListBucketResult>`,
  );
  assert.deepEqual(await bucket.s3.list("f", SIGNAL), ["a", "b&c"]);
  using folder = await respondWith(
    207,
    `<D:multistatus xmlns:D="DAV:"><D:response><D:href>/f/</D:href></D:response>
      <D:response><D:href><![CDATA[/f/a]]></D:href></D:response></D:multistatus>`,
  );
  assert.deepEqual(await folder.webdav.list("f", SIGNAL), ["a"]);
});

test("retries an upload after RequestTimeout, but not after another client error", async () => {
  const codes = ["RequestTimeout", undefined, "InvalidRequest", undefined];
  using server = await serve((response) => {
    const code = codes.shift();
    response.writeHead(code ? 400 : 200).end(code && `<Error><Code>${code}</Code></Error>`);
  });
  await server.s3.put("f/a", new Uint8Array(1), SIGNAL);
  await assert.rejects(server.s3.put("f/a", new Uint8Array(1), SIGNAL), /Cannot use .*InvalidRequest/);
});

test("retries after status 408", async () => {
  let requests = 0;
  using server = await serve((response) => response.writeHead(requests++ % 2 === 0 ? 408 : 200).end());
  for (const store of [server.s3, server.webdav]) assert.equal(await store.has("f/a", SIGNAL), true);
  assert.equal(requests, 4);
});

test("sends the checksum that Object Lock requires", async () => {
  const checksums: unknown[] = [];
  using server = await serve((response) => {
    checksums.push(response.req.headers["content-md5"]);
    response.end();
  });
  await server.s3.put("f/a", new TextEncoder().encode("abc"), SIGNAL);
  assert.deepEqual(checksums, ["kAFQmDzST7DWlj99KOF/cg=="]);
});

test("times out if the server does not respond or stops in the middle of a response", async () => {
  for (const start of [() => {}, (response: ServerResponse) => response.write("a")]) {
    using server = await serve(start);
    await assert.rejects(fetchUnlessStalled(server.endpoint, {}, SIGNAL, 100), /it sent nothing for/);
  }
});

test("lets a steady download and a large upload take longer than the timeout", async () => {
  const [timeoutMs, parts] = [2_000, 50];
  const durationMs = 1.25 * timeoutMs;
  using slowSender = await serve(async (response) => {
    for (let count = 0; count < parts; count++) response.write(await sleep(durationMs / parts, "a"));
    response.end();
  });
  using slowReceiver = await serve((response) => setTimeout(() => response.end(), durationMs));
  const [download, upload] = await Promise.all([
    fetchUnlessStalled(slowSender.endpoint, {}, SIGNAL, timeoutMs),
    fetchUnlessStalled(slowReceiver.endpoint, { method: "PUT", body: new Uint8Array(1_000_000) }, SIGNAL, timeoutMs),
  ]);
  assert.deepEqual([new TextDecoder().decode(download.body), upload.response.status], ["a".repeat(parts), 200]);
});

test("does not time out because the process was paused", async () => {
  const timeoutMs = 1_000;
  using server = await serve(async (response) => {
    for (const part of ["a", "b"]) {
      await sleep(50);
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, timeoutMs);
      response.write(await sleep(50, part));
    }
    response.end();
  });
  const { body } = await fetchUnlessStalled(server.endpoint, {}, SIGNAL, timeoutMs);
  assert.equal(new TextDecoder().decode(body), "ab");
});

/** Sends an upload that no socket buffer can hold. Time that is granted for unobserved progress is set by `rate`. */
async function uploadTo(receive: (socket: Socket, size: number) => void, timeoutMs: number, rate?: number) {
  const body = new Uint8Array(32_000_000);
  const sockets: Socket[] = [];
  const server = createTcpServer((socket) => {
    sockets.push(socket.on("error", () => socket.destroy()));
    receive(socket, body.length);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  try {
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    return await fetchUnlessStalled(url, { method: "PUT", body }, SIGNAL, timeoutMs, rate);
  } finally {
    for (const socket of sockets) socket.destroy();
    server.close();
  }
}

test("an upload continues at any rate, and times out as soon as it stops", { skip: platform !== "linux" }, async () => {
  const timeoutMs = 2_000;
  const readSlowly = async (socket: Socket, size: number) => {
    const start = performance.now();
    let received = 0;
    for await (const part of socket) {
      received += part.length;
      if (received >= size && !socket.writableEnded) socket.end("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
      if (performance.now() - start < 1.5 * timeoutMs) await sleep(part.length / 2_000);
    }
  };
  const { response } = await uploadTo(
    (socket, size) => void readSlowly(socket, size).catch(() => {}),
    timeoutMs,
    Infinity,
  );
  assert.equal(response.status, 200);
  // The allowance for an unobserved upload of this size would be over two hours.
  await assert.rejects(uploadTo((socket) => socket.pause(), 300), /it sent nothing for/);
});
