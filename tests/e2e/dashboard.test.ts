/** Tests the dashboard in a real browser. */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { test } from "node:test";
import { startHttp } from "../../src/http/server.ts";
import { readHttpToken } from "../../src/state/http_token.ts";
import { Browser, REMOTE_HOST } from "../harness/observers/browser.ts";
import { type Cluster, startCluster, waitUntil } from "../harness/processes/cluster.ts";
import { freePort } from "../harness/servers/nats.ts";
import { runProgram } from "../harness/runner/process.ts";
import { startDeviceServer } from "../harness/in_process/reported_devices.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { readStatus } from "../../src/state/status.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const SCHEMA = "PRAGMA journal_mode = WAL; CREATE TABLE page(id INTEGER PRIMARY KEY, body); CREATE TABLE visit(path)";
const HOSTILE = `<img src=x onerror="document.title='owned'"></script><script>document.title='owned'</script>`;
const TOKEN = "a-token-for-the-dashboard";
const TITLE = /^\S+: replicating · Marmot$/;
const CONFLICTS = "section[data-key=conflicts]";

test("the dashboard works on plain HTTP from another host, and withdraws its answers without data", async (context) => {
  if (!await haveProgram(context, ["chromium", "--version"])) return;
  await using folder = await tempFolder();
  await writeFile(folder.file("token"), TOKEN, { mode: 0o600 });
  await using cluster = await startCluster({ prepare: SCHEMA, args: ["--ids", "manual"] });
  await using browser = await Browser.start();
  const port = await freePort();
  await cluster.a.stop();
  await cluster.a.start("--http", `127.0.0.1:${port}`, "--http-token-file", folder.file("token"));
  // `start` returns at once for a database that is already initialized.
  const isListening = () => fetch(`http://127.0.0.1:${port}/healthz`, { method: "HEAD" }).then(() => true, () => false);
  await waitUntil("the node serves HTTP", isListening, { nodes: [cluster.a] });
  await browser.open(`http://${REMOTE_HOST}:${port}/?token=${TOKEN}`);

  await browser.waitForText("#verdicts", /safe\? At risk IDs can collide.*machine\? No .*one NATS server.*Prevent ID/);
  await browser.waitForText(
    "[data-key=facts]",
    /1 of 1 complete.*Backup none restorable up to .* last snapshot never(?!.*Write lease)/,
  );
  await browser.waitForText(
    "section[data-key=nodes]",
    /a\.db \(this node\) running.*b\.db running/,
  );
  await browser.waitForText("header", /2 nodes: 2 running; none with faults.*a\.db, [\d.]+ [MGT]B of disk space free/);
  await checkConflictsAndSelection(cluster, browser);

  assert.equal(await browser.evaluate("isSecureContext"), false);
  assert.equal(await browser.click(`${CONFLICTS} .card:last-child .command:last-child button`), "Copied");
  const { code, stderr } = await runProgram([...marmotCommand(), ...(await browser.paste()).split(" ").slice(1)]);
  assert.equal(code, 0, stderr);
  await browser.waitForText(CONFLICTS, /^(?!.*onerror).*number of copies/);

  await browser.open(`http://127.0.0.1:${port}/?token=${TOKEN}`);
  await browser.waitForText("[data-key=colliding_ids]", /--fix/);
  // From now on, only the cookie has the token. A link from another site sends it too.
  await browser.evaluate("sessionStorage.clear()");
  await browser.open(`http://${REMOTE_HOST}:${port}/healthz`);
  await browser.waitForText("body", /^ok/);
  await browser.evaluate(`void (location = "http://127.0.0.1:${port}/")`);
  await browser.waitForText("[data-key=colliding_ids]", /--fix/);
  assert.equal(await browser.click("[data-key=colliding_ids] button"), "Copied");
  assert.equal(await browser.paste(), `marmot doctor ${cluster.a.path} --fix`);
  await checkFailures(cluster, browser);
});

test("a conflict's card shows what differs, what has changed since, and what prevents a restore", async (context) => {
  if (!await haveProgram(context, ["chromium", "--version"])) return;
  const prepare = `${SCHEMA}; CREATE TABLE account(name TEXT PRIMARY KEY, email UNIQUE, plan)`;
  await using cluster = await startCluster({ prepare });
  const { a, b, whileFrozen, converged } = cluster;
  const start = "é".repeat(2_000);
  const pairs = [
    [`'${start} apple'`, `'${start} pear'`, /…é+ apple"/, /…é+ pear"/],
    ["zeroblob(3000) || x'41'", "zeroblob(3000) || x'42'", /A"/, /B"/],
    [`x'${"00".repeat(900)}0a'`, `x'${"00".repeat(900)}0b'`, /…0+a'/, /…0+b'/],
    ["NULL", "'NULL'", /[^"]NULL[^"]/, /"NULL"/],
    ["'a b'", "'a' || char(160) || 'b'", /"a b"/, /"a\\u\{a0\}b"/],
    ["''", "9e999", /""/, /Infinity/],
  ] as const;
  for (const id of pairs.keys()) await a.app.run(`INSERT INTO page VALUES (${id}, 'old')`);
  await converged();
  await whileFrozen(async () => {
    for (const [side, { app }] of [a, b].entries()) {
      for (const [id, pair] of pairs.entries()) await app.run(`UPDATE page SET body = ${pair[side]} WHERE id = ${id}`);
      await app.run(`INSERT INTO account VALUES ('name ${side}', 'same@example.com', 'plan ${side}')`);
    }
  });
  await converged();
  await using browser = await Browser.start();
  await browser.send("Emulation.setDeviceMetricsOverride", {
    width: 320,
    height: 640,
    deviceScaleFactor: 1,
    mobile: false,
  });
  const port = await freePort();
  await a.stop();
  await a.start("--http", `127.0.0.1:${port}`);
  await waitUntil("the node has a token", () => readHttpToken(`${a.path}-marmot`) !== undefined, { nodes: [a] });
  await browser.open(`http://127.0.0.1:${port}/?token=${readHttpToken(`${a.path}-marmot`)}`);

  await browser.waitForText(CONFLICTS, /email \(UNIQUE\).*first change the winner's email/);
  const readCard = (id: number) =>
    browser.evaluate<string>(`[...document.querySelectorAll(".conflict")]
      .map((card) => card.innerText).find((text) => text.startsWith("page (id = ${id})"))`);
  for (const [id, [, , ...shown]] of pairs.entries()) {
    for (const value of shown) assert.match(await readCard(id), value);
  }
  assert.doesNotMatch(await browser.text(CONFLICTS), /has changed/);
  const overflowing =
    `[...document.querySelectorAll(".conflict")].filter((card) => card.scrollWidth > card.clientWidth)`;
  assert.equal(await browser.evaluate(`${overflowing}.length`), 0);
  const names = await browser.evaluate<string[]>(
    `[...document.querySelectorAll(".conflict button")].map((one) => one.ariaLabel)`,
  );
  assert.equal(new Set(names).size, 2 * (pairs.length + 1));

  await b.app.run("UPDATE page SET body = 'newer' WHERE id = 3");
  await browser.waitForText(CONFLICTS, /has changed since/);
  assert.match(await readCard(3), /has changed since.*keep the current row/s);
  assert.doesNotMatch(await readCard(4), /has changed/);
});

test("the one broken device among 50 is visible without scrolling", async (context) => {
  if (!await haveProgram(context, ["chromium", "--version"])) return;
  await using server = await startDeviceServer();
  const fault = { code: "disk_full", severity: "error", cause: `no space ${HOSTILE}`, remedy: HOSTILE } as const;
  for (let number = 1; number <= 50; number++) {
    await server.addDevice(`till-${number}`, number % 2 ? "online" : "offline", {
      faults: number === 37 ? [fault] : [],
    });
  }
  await using stack = new AsyncDisposableStack();
  const port = await freePort();
  const http = stack.adopt(await startHttp({ listen: { host: "127.0.0.1", port } }), (http) => http.close());
  http.attachNode({ node: server.node, store: undefined, broker: () => server.broker });
  await using browser = await Browser.start();
  const screen = { width: 1280, height: 640, deviceScaleFactor: 1, mobile: false };
  await browser.send("Emulation.setDeviceMetricsOverride", screen);
  await browser.open(`http://127.0.0.1:${port}/?token=${readHttpToken(`${server.node.dbPath}-marmot`)}`);

  // The generated token gets no cookie, and must survive a reload although the address no longer has it.
  await browser.waitForText("header", /51 nodes/);
  assert.equal(await browser.evaluate("location.search"), "");
  await browser.evaluate("document.querySelector('header').remove()");
  await browser.send("Page.reload");
  await browser.waitForText("header", /51 nodes: 26 running, 25 offline; 1 with faults/);
  await browser.waitForText("#verdicts", /Check till-37 On till-37: The disk is full/);
  await browser.waitForText("tr[data-key=till-2]", /offline, last contact \d+ (s|min) ago .*unknown/);
  const visible = await browser.evaluate<string>(`{
    const { left, bottom } = document.querySelector("tr[data-key=till-37]").getBoundingClientRect();
    document.elementFromPoint(left + 2, bottom - 2)?.closest("tr").innerText;
  }`);
  assert.match(visible, /^till-37.*no space <img/s);
  assert.deepEqual(await browser.evaluate("[scrollY, document.images.length]"), [0, 0]);
  assert.match(await browser.evaluate("document.title"), TITLE);
});

async function checkConflictsAndSelection({ a, b, whileFrozen, converged }: Cluster, browser: Browser): Promise<void> {
  await a.app.run("INSERT INTO page VALUES (1, 'first')");
  await a.app.run("INSERT INTO visit VALUES ('/old')");
  await converged();
  await whileFrozen(async () => {
    await a.app.run("UPDATE page SET body = ?", HOSTILE);
    await b.app.run("UPDATE page SET body = 'from the other node'");
  });
  await browser.waitForText(CONFLICTS, /<img src=x onerror/);
  assert.match(await browser.evaluate("document.title"), TITLE);

  // The selection starts in the conflict's age, which changes, and a newer conflict is inserted before it.
  const selected = await browser.evaluate<string>(`{
    const age = document.querySelector("${CONFLICTS} h3 .soft").firstChild;
    const word = document.querySelector("${CONFLICTS} .command:last-child code").lastChild.firstChild;
    getSelection().setBaseAndExtent(age, age.length, word, word.length);
    getSelection().toString();
  }`);
  assert.match(selected, /^\s*Two nodes updated.*--dismiss \S+$/s);
  // Unsent inserts that follow the delete of the same row conflict instead of adding up.
  await b.stop();
  for (const { app } of [a, b]) await app.run("DELETE FROM visit");
  await a.app.run("INSERT INTO visit VALUES ('/'), ('/')");
  await b.app.run("INSERT INTO visit VALUES ('/')");
  await waitUntil(
    "the first node has published its rows",
    async () => (await readStatus(a.path)).pending.every(({ entries }) => entries === 0),
  );
  await b.start();
  await browser.waitForText(CONFLICTS, /visit.*\(number of copies\).*page/);
  assert.equal(await browser.evaluate("getSelection().toString()"), selected);
  assert.doesNotMatch(await browser.text("body"), /__marmot__/);
}

async function checkFailures({ a, server }: Cluster, browser: Browser): Promise<void> {
  await server!.stop();
  await browser.waitForText("body", /not replicating.*At risk The brokers.*Bring the brokers back.*as last known/);
  const isWithdrawn = async (header: RegExp) => {
    await browser.waitForText("header", header);
    assert.match(await browser.text("#verdicts"), /safe\? Unknown.*machine\? Unknown.*Check this node/);
  };
  a.freeze();
  await isWithdrawn(/not responding last contact \d+ s ago/).finally(() => a.thaw());
  await browser.send("Network.clearBrowserCookies");
  await isWithdrawn(/request failed last contact .* 403 missing or invalid token/);
  await a.kill();
  await isWithdrawn(/not responding last contact/);
  assert.ok((await browser.text("#verdicts")).includes(`marmot status ${a.path}`));
  const age = /contact (\d+) s/.exec(await browser.text("header"))![1];
  await browser.waitForText("header", new RegExp(`contact (?!${age} )\\d+ s ago`));
  assert.doesNotMatch(await browser.text("section[data-key=nodes]"), /running/);
  await browser.evaluate(`void (fetch = async () => Response.json({ report: {} }))`);
  await isWithdrawn(/page error/);
}
