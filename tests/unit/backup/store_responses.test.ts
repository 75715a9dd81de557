/** Tests how the S3 and WebDAV stores interpret responses. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { S3Store } from "../../../src/parts/backup/stores/s3.ts";
import { fetchUnlessStalled, type HttpRequest } from "../../../src/parts/backup/stores/stall_timeout.ts";
import { WebDavStore } from "../../../src/parts/backup/stores/webdav.ts";

const SIGNAL = new AbortController().signal;
const INVALID = /did not return a valid (S3|WebDAV) response/;

const getSession = () => Promise.resolve({ accessKeyId: "id", secretAccessKey: "secret" });

/** Starts a server that sends the same response to every request. */
function respondWith(status: number, body: string) {
  return serve((response) => response.writeHead(status).end(body));
}

/** Starts a server that calls `respond` after it has received a request. */
async function serve(respond: (response: ServerResponse, request: IncomingMessage) => void) {
  const server = createServer((request, response) => {
    request.resume().on("end", () => respond(response.setHeader("connection", "close"), request));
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

/** Fetches with a clock on which a sleep ends only when `respond` calls `tick`, optionally `lateMs` too late. */
async function fetchWithTicks(
  request: HttpRequest,
  respond: (tick: (lateMs?: number) => Promise<void>) => Promise<Response>,
) {
  let now = 0;
  const sleeps = new Set<() => void>();
  const sleep = (ms: number, signal: AbortSignal) =>
    new Promise<void>((resolve) => {
      const end = () => (sleeps.delete(end), now += ms, resolve());
      sleeps.add(end);
      signal.addEventListener("abort", end);
    });
  const original = fetch;
  globalThis.fetch = (_, init) =>
    respond(async (lateMs = 0) => {
      const { signal } = init as RequestInit;
      while (sleeps.size === 0 && !signal!.aborted) await nextTurn();
      now += lateMs;
      for (const end of [...sleeps]) end();
      await nextTurn();
      signal!.throwIfAborted();
    });
  return await fetchUnlessStalled("http://store.invalid:1", request, SIGNAL, 2_000, undefined, {
    now: () => now,
    sleep,
  })
    .finally(() => globalThis.fetch = original);
}

/** Downloads `parts` letters, each after `ticks` tenths of the timeout. */
async function download(parts: number, ticks: number, lateMs = 0): Promise<string> {
  const { body } = await fetchWithTicks({}, (tick) => {
    const pull = async (controller: ReadableStreamDefaultController) => {
      for (let count = 0; count < ticks; count++) await tick(lateMs);
      controller.enqueue(new TextEncoder().encode("a"));
      if (--parts === 0) controller.close();
    };
    return Promise.resolve(new Response(new ReadableStream({ pull }, { highWaterMark: 0 })));
  });
  return new TextDecoder().decode(body);
}

test("lets a steady download and a large upload take longer than the timeout", async () => {
  const upload = (size: number) =>
    fetchWithTicks({ method: "PUT", body: new Uint8Array(size) }, async (tick) => {
      for (let count = 0; count < 13; count++) await tick();
      return new Response();
    });
  assert.deepEqual([await download(50, 8), (await upload(1_000_000)).response.status], ["a".repeat(50), 200]);
  await assert.rejects(download(1, 13), /it sent nothing for/);
  await assert.rejects(upload(1), /it sent nothing for/);
});

test("does not time out because the process was paused", async () => {
  assert.equal(await download(2, 2, 60_000), "aa");
});

test("WebDAV deletes no directory to which another node may be adding a block", async () => {
  const deleted: string[] = [];
  using server = await serve((response) => {
    const { method, url } = response.req;
    if (method === "DELETE" && url!.endsWith("/")) deleted.push(url!);
    if (method !== "PROPFIND") response.writeHead(204).end();
    else response.writeHead(207).end(`<multistatus><response><href>${url}</href></response></multistatus>`);
  });
  for (const folder of ["blocks/a", "block-lists", "block-removals", "snapshots", "pieces/1"]) {
    await server.webdav.remove(`databases/files/${folder}/last`, SIGNAL);
  }
  assert.deepEqual(deleted, ["/databases/files/pieces/1/"]);
});

test("advises on a size limit and a wrong clock instead of the credentials", async () => {
  using limited = await respondWith(413, "");
  for (const store of [limited.s3, limited.webdav]) {
    await assert.rejects(store.put("a", new Uint8Array(1), SIGNAL), /client_max_body_size/);
  }
  using skewed = await respondWith(403, "<Error><Code>RequestTimeTooSkewed</Code></Error>");
  await assert.rejects(skewed.s3.get("a", SIGNAL), /machine's clock/);
});

test("moves by path after status 502, and by URL again if the server rejects that", async () => {
  const [statuses, destinations] = [[502, 201, 400, 201], [] as unknown[]];
  using server = await serve((response, { method, headers }) => {
    if (method === "MOVE") destinations.push(headers.destination);
    response.writeHead(method === "MOVE" ? statuses.shift()! : 201).end();
  });
  for (const name of ["a", "b"]) await server.webdav.put(name, new Uint8Array(1), SIGNAL);
  assert.deepEqual(destinations, [`${server.endpoint}/a`, "/a", "/b", `${server.endpoint}/b`]);
});
