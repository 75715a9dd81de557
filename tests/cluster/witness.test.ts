/** Tests a site of two machines and a witness, which loses its first machine. */
import assert from "node:assert/strict";
import { existsSync, mkdirSync, rmdirSync, rmSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { EXIT } from "../../src/core/errors.ts";
import { readStatus } from "../../src/state/status.ts";
import { freePort } from "../harness/servers/nats.ts";
import { ServedNode } from "../harness/processes/served_node.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { soakOnly } from "../harness/runner/soak.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

function siteTest(name: string, body: (a: ServedNode, b: ServedNode, witness: ServedNode) => Promise<void>): void {
  test(name, async (context) => {
    if (!await haveProgram(context, ["python3", "--version"])) return;
    await using folder = await tempFolder();
    await using a = await ServedNode.create(folder.file("a"));
    await using witness = await ServedNode.create(folder.file("witness"));
    await using b = await ServedNode.create(folder.file("b"));
    // The other nodes know the prefix only from their invitation.
    await a.serve("--create", "--stream-prefix", "tracker", "--listen", `127.0.0.1:${await freePort()}`);
    await a.write("first");
    const invitation = await a.invite();
    await b.serve("--join", invitation);
    await witness.start(["app.db", "--join", invitation]);
    await a.program.waitFor("broker cluster formed");
    await witness.program.waitFor("running as a witness");
    await body(a, b, witness);
  });
}

function waitForProblem(node: ServedNode, pattern: RegExp): Promise<void> {
  const readProblems = async () => JSON.stringify((await readStatus(join(node.folder, "app.db"))).problems ?? []);
  return node.waitUntil(`the status matches ${pattern}`, async () => pattern.test(await readProblems()));
}

function waitUntilHealthy(node: ServedNode): Promise<void> {
  return node.waitUntil("the check passes", async () => (await node.attempt("status app.db --check")).code === 0);
}

siteTest(
  "a witness keeps a site writable, and its last machine serves reads and can become the only one",
  async (a, b, witness) => {
    const before = await a.write("before");
    await b.expect("before", before);
    await waitUntilHealthy(witness);
    assert.ok(!existsSync(join(witness.folder, "uploads")));

    await a.program.stop();
    const between = await b.write("between");
    await witness.program.kill();
    const rejected = b.request("/", { method: "POST", body: "title=unconfirmed" });
    await waitForProblem(b, /marmot cluster take-over/);
    await waitForProblem(b, /stream_unavailable/);
    assert.equal((await b.request("/.marmot/health")).status, 200);
    await b.expect("between", between);

    await witness.start(["app.db"]);
    await rejected;
    await b.write("majority");
    assert.match(await b.run("cluster shrink app.db"), /This node now runs the only broker/);
    await witness.program.stop();
    const after = await b.write("after");
    assert.equal((await b.program.stop()).signal, null);
    await b.serve();
    await b.write("restarted");
    assert.match((await readStatus(join(b.folder, "app.db"))).shards[0]!.stream, /^tracker/);
    for (const [title, path] of Object.entries({ before, between, after })) await b.expect(title, path);
  },
);

soakOnly(siteTest)(
  "a cluster that shrank without its first machine grows again, and admits that machine anew",
  async (a, b, witness) => {
    await b.expect("before", await a.write("before"));
    for (const command of ["wait app.db --nodes all", "verify app.db"]) {
      // A command gives up if it connects while the new cluster is moving its leaders.
      await a.waitUntil(`${command} reaches a broker`, async () => {
        const { code, stderr } = await a.attempt(command);
        assert.ok(code === EXIT.ok || code === EXIT.broker, stderr);
        return code === EXIT.ok;
      });
    }
    assert.match((await witness.attempt("lock app.db -- true")).stderr, /the site also has --files uploads/);
    // An application on that machine would create the directory.
    mkdirSync(join(witness.folder, "uploads"));
    await waitForProblem(witness, /incomplete_site/);
    rmdirSync(join(witness.folder, "uploads"));

    // A suspended node also cuts off its broker, whose routes it carries.
    a.program.freeze();
    await b.write("cut off").then(() => b.run("cluster shrink app.db")).finally(() => a.program.signal("SIGCONT"));
    await a.program.waitFor("took over the cluster");
    await a.program.stop();
    const alone = await b.write("alone");
    await waitUntilHealthy(witness);
    await a.serve();
    await a.program.waitFor(/Remove that directory, run `marmot invite \S+b\/app\.db` on .*b\/app\.db/);
    assert.equal((await a.program.exited).code, EXIT.refused);

    rmSync(join(a.folder, "app.db-marmot"), { recursive: true });
    await a.serve("--join", await b.invite());
    await a.expect("alone", alone);
    await b.run("cluster grow app.db");
    await b.program.waitFor("broker cluster formed");
    await a.expect("grown", await b.write("grown"));
    await b.program.stop();
    await a.write("without the second machine");

    // After a minute, the outage also counts as a stall.
    await witness.program.kill();
    await a.request("/", { method: "POST", body: "title=unconfirmed" });
    await waitForProblem(a, /backlog_stalled/);
    assert.equal((await a.request("/.marmot/health")).status, 200);
    await a.run("status app.db --probe readiness");
  },
);
