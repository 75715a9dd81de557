/** Tests the token check of the HTTP server with malformed requests. */
import assert from "node:assert/strict";
import type { IncomingMessage } from "node:http";
import { test } from "node:test";
import { AccessControl } from "../../../src/http/auth.ts";

test("a malformed cookie or path is rejected like a wrong token", () => {
  const access = new AccessControl({ host: "127.0.0.1", port: 80 }, "a%b");
  const check = (url: string, cookie?: string) =>
    access.getRejectionReason({ url, headers: { cookie } } as IncomingMessage);
  const [name] = access.buildCookie({ url: "/?token=a%25b" } as IncomingMessage)!.split("=");
  assert.match(check("/", `${name}=%`) ?? "", /invalid token/);
  assert.match(check("//") ?? "", /invalid token/);
  assert.equal(check("/", `${name}=a%25b`), undefined);
});

test("a token in the URL may be pasted as it is or encoded, and sets a cookie that is accepted", () => {
  for (const token of ["a+b/c+d==", "two words", "a+b c"]) {
    const access = new AccessControl({ host: "0.0.0.0", port: 80 }, token);
    const request = (url: string, cookie?: string) => ({ url, headers: { cookie } }) as IncomingMessage;
    for (const query of [`token=${encodeURI(token)}`, String(new URLSearchParams({ token }))]) {
      assert.equal(access.getRejectionReason(request(`/?${query}`)), undefined, query);
      const [cookie] = access.buildCookie(request(`/?${query}`))!.split(";");
      assert.equal(access.getRejectionReason(request("/", cookie)), undefined, query);
      assert.match(access.getRejectionReason(request(`/?${query}+`)) ?? "", /invalid token/);
    }
  }
});

test("two nodes of one host each accept their own cookie", () => {
  const nodes = ["first", "second"].map((token) => {
    const access = new AccessControl({ host: "0.0.0.0", port: 80 }, token);
    const [name, value] = access.buildCookie({ url: `/?token=${token}` } as IncomingMessage)!.split(/[=;]/);
    return { access, name, value };
  });
  // Like a browser, this keeps one value for each name.
  const cookie = Array.from(new Map(nodes.map(({ name, value }) => [name, `${name}=${value}`])).values()).join("; ");
  for (const { access } of nodes) {
    assert.equal(access.getRejectionReason({ url: "/", headers: { cookie } } as IncomingMessage), undefined);
  }
});
