/** Tests how the S3 and WebDAV stores interpret responses. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { S3Store } from "../../src/backup/stores/s3.ts";
import { WebDavStore } from "../../src/backup/stores/webdav.ts";

const SIGNAL = new AbortController().signal;
const INVALID = /did not return a valid (S3|WebDAV) response/;

/** Starts a server that sends the same response to every request. */
async function respondWith(status: number, body: string) {
  const server = createServer((request, response) => {
    request.resume().on("end", () => response.writeHead(status, { connection: "close" }).end(body));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  return {
    s3: new S3Store({ bucket: "b", prefix: "", region: "r", endpoint, keyId: "id", secret: "secret" }),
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
