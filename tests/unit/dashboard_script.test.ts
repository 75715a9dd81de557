/** Tests how the dashboard's script reports its failures. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { DASHBOARD_HTML } from "../../src/http/dashboard.ts";

/** Runs one poll of the script, and returns the header's state and detail and the logged errors. */
async function pollOnce(fetch: () => Promise<Response>) {
  const elements = { state: { textContent: "" }, database: { textContent: "" } };
  const document = { getElementById: (id: keyof typeof elements) => elements[id] };
  const logged: unknown[] = [];
  const run = new Function(
    "document",
    "fetch",
    "console",
    "setTimeout",
    /<script>(.*)<\/script>/s.exec(DASHBOARD_HTML)![1]!,
  );
  await new Promise((polled) => run(document, fetch, { error: (error: unknown) => logged.push(error) }, polled));
  return { state: elements.state.textContent, detail: elements.database.textContent, logged };
}

test("the dashboard distinguishes an unreachable node, a rejected request and its own error", async () => {
  const unreachable = await pollOnce(() => Promise.reject(new Error("refused")));
  assert.deepEqual([unreachable.state, unreachable.detail], ["not responding", "refused"]);
  const rejected = await pollOnce(() => Promise.resolve(new Response("wrong token", { status: 403 })));
  assert.deepEqual([rejected.state, rejected.detail], ["request failed", "403 wrong token"]);
  const broken = await pollOnce(() => Promise.resolve(Response.json({ report: { db: "my.db" } })));
  assert.equal(broken.state, "page error");
  assert.ok(broken.logged[0] instanceof TypeError);
  assert.equal(broken.detail, broken.logged[0].message);
});
