/** Follows the dashboard of a site on three host names in a browser, through the loss of machines, and runs its advice. */
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { mkdirSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { Browser } from "../harness/observers/browser.ts";
import { waitUntil } from "../harness/processes/cluster.ts";
import { shellCommand } from "../harness/project/documents.ts";
import { type Program, runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand, PROJECT } from "../harness/runner/runtime.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { tempFolder } from "../harness/runner/tmp.ts";
import { freePort, natsServerFlags } from "../harness/servers/nats.ts";

const NODES = "section[data-key=nodes]";

function onHost(name: string): string[] {
  return ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', name];
}

test("a site's dashboard is right while it is healthy, without a quorum, and after a node is forgotten", async (context) => {
  if (!await haveProgram(context, ["chromium", "--version"])) return;
  if (!await haveProgram(context, [...onHost("web"), "python3", "--version"])) return;
  await using folder = await tempFolder();
  await using stack = new AsyncDisposableStack();
  const secret = randomBytes(32).toString("hex");
  for (const name of ["secret", "token"]) writeFileSync(folder.file(name), secret, { mode: 0o600 });
  mkdirSync(folder.file("store"));
  const findAddresses = () => Array.fromAsync([1, 2, 3], async () => `127.0.0.1:${await freePort()}`);
  const [peers, pages, proxies, targets] = await Array.fromAsync([1, 2, 3, 4], findAddresses);
  const start = async (index: number): Promise<Program> => {
    const [host, peer, target] = [`web${index + 1}`, peers![index]!, targets![index]!];
    const [db, uploads] = [folder.file(`${host}/app.db`), folder.file(`${host}/uploads`)];
    mkdirSync(uploads, { recursive: true });
    const program = await startProgram([
      ...[...onHost(host), ...marmotCommand(), "serve", db, "--files", uploads, "--store", folder.file("store")],
      ...["--peers", peers!.join(), "--peer-secret-file", folder.file("secret"), ...await natsServerFlags()],
      ...["--broker-addr", peer, "--advertise-addr", peer, "--proxy", proxies![index]!],
      ...["--proxy-target", `http://${target}`, "--http", pages![index]!, "--http-token-file", folder.file("token")],
      ...["--", "python3", `${PROJECT}/examples/tracker.py`, db, target.split(":")[1]!],
    ]);
    stack.defer(async () => void await program.stop());
    return program;
  };
  const nodes = await Array.fromAsync([0, 1, 2], start);
  for (const node of nodes) await node.waitFor("The tracker is listening");
  const write = await fetch(`http://${proxies![0]}/`, { method: "POST", body: "title=First", redirect: "manual" });
  assert.equal(await write.text(), "#1 First\n");
  await using browser = await Browser.start();
  await browser.open(`http://${pages![0]}/?token=${secret}`);
  const run = async (selector: string, host: string) => {
    const { code, stderr } = await runProgram([...onHost(host), ...shellCommand([await browser.text(selector)])]);
    assert.equal(code, 0, stderr);
  };

  await browser.waitForText("#verdicts", /safe\? Yes .* 3 nodes.*machine\? Yes 3 of 3 brokers.*Test the backup/);
  await browser.waitForText("[data-key=site]", /Application answering.*Uploads up to date/);
  await browser.waitForText("[data-key=facts]", /3 of 3 complete.*Backup working.*Write lease/);
  assert.equal(await browser.evaluate("document.title"), "web1: replicating · Marmot");
  await run("#verdicts .command code", "web1");
  await browser.waitForText("#verdicts", /now\? Nothing/);

  for (const node of nodes.slice(1)) await node.kill();
  await browser.waitForText("#verdicts", /At risk The brokers/);
  assert.equal(await browser.evaluate("document.title"), "web1: not replicating · Marmot");
  await browser.evaluate(`document.querySelector("main").remove()`);
  await browser.send("Page.reload");
  await browser.waitForText(NODES, /as last known.*web1 \(this node\)/);
  for (const host of ["web2", "web3"]) {
    assert.match(await browser.text(NODES), RegExp(`${host} (no contact|not responding)`));
  }

  await start(1);
  await browser.waitForText("#verdicts", /Bring back web3/);
  await browser.waitForText("[data-key=silent]", /^web3 is not responding/);
  const forget = `${await browser.text("[data-key=silent] p code")} --force`;
  await waitUntil("the lost node is forgotten", async () => (await runProgram(shellCommand([forget]))).code === 0);
  await browser.waitForText("#verdicts", /now\? Add a machine/);
  await run("#verdicts .command code", "web1");
});
