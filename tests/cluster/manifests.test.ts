/** Runs the commands and probes of the Kubernetes and Compose files in the order in which their orchestrators would. */
import assert from "node:assert/strict";
import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { haveLinters } from "../harness/applications/applications.ts";
import { ContainerHost, readInstruction, readManifest, waitForRows } from "../harness/processes/containers.ts";
import { readDocument } from "../harness/project/documents.ts";
import { freePort } from "../harness/servers/nats.ts";
import { type Program, startProgram } from "../harness/runner/process.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { replayStatefulSet } from "../harness/processes/statefulset.ts";
import { type TempFolder, tempFolder } from "../harness/runner/tmp.ts";

const AFTER_SECRET = { secret: { condition: "service_completed_successfully" } };

interface Service {
  readonly build?: unknown;
  readonly pull_policy?: string;
  readonly environment?: Record<string, string>;
  readonly command?: string[];
  readonly depends_on?: Record<string, { condition: string }>;
}

test("the StatefulSet becomes ready while its broker is down and during a rollout with a migration", (context) =>
  replayStatefulSet(context, 2));

/** Starts HAProxy with the packaged configuration, in which the hosts replace the first two services. */
async function startBalancer(folder: TempFolder, address: string, hosts: readonly ContainerHost[]): Promise<Program> {
  const configuration = readDocument("packaging/haproxy.cfg").replace("bind :8080", `bind ${address}`)
    .replace("first:8080", hosts[0]!.proxyAddress).replace("second:8080", hosts[1]!.proxyAddress)
    .replace("third:8080", `127.0.0.1:${await freePort()}`);
  writeFileSync(folder.file("haproxy.cfg"), configuration);
  const balancer = await startProgram(["haproxy", "-db", "-f", folder.file("haproxy.cfg")]);
  await balancer.waitFor("nodes/third is DOWN");
  return balancer;
}

test("the Compose services build one image, join and serve the site through the balancer", async (context) => {
  const linters = await haveLinters(context);
  if (linters === undefined || !await haveProgram(context, ["haproxy", "-v"])) return;
  const { services } = (await readManifest<{ services: Record<string, Service> }>(linters, "compose.yaml"))[0]!;
  assert.deepEqual(
    Object.entries(services).map((
      [name, service],
    ) => [name, "build" in service, service.pull_policy, service.depends_on]),
    [
      ["secret", true, "build", {}],
      ...["first", "second", "third"].map((name) => [name, false, "never", AFTER_SECRET]),
      ["balancer", false, undefined, undefined],
    ],
  );
  const commandOf = (name: string) => [
    ...Object.entries(services[name]!.environment ?? {}).map((variable) => variable.join("=")),
    ...services[name]!.command ?? readInstruction("CMD"),
  ];
  const start = async (host: ContainerHost, name: string) => {
    await host.start(commandOf(name), [first, second]);
    await host.waitForProbe(readInstruction("HEALTHCHECK"));
    await host.main!.waitFor("The tracker is listening");
  };
  await using folder = await tempFolder();
  await using first = await ContainerHost.create(folder, "first");
  await using second = await ContainerHost.create(folder, "second");

  await first.run(commandOf("secret"));
  const secret = readFileSync(folder.file("cluster", "secret"), "utf8");
  // Starting the third service would only repeat this, and then form a broker cluster, which is slow.
  assert.equal(commandOf("third").join().replace("third:", "second:"), commandOf("second").join());
  await Promise.all([start(first, "first"), start(second, "second")]);
  const address = `127.0.0.1:${await freePort()}`;
  await using _balancer = await startBalancer(folder, address, [first, second]);
  for (const title of ["a", "b", "c", "d"]) {
    const response = await fetch(`http://${address}`, { method: "POST", body: `title=${title}`, redirect: "manual" });
    assert.equal(response.status, 303, await response.text());
  }
  await waitForRows([first, second], "SELECT number || title FROM issue ORDER BY number", "1a,2b,3c,4d");

  await second.stop();
  await first.stop();
  rmSync(folder.file("first"), { recursive: true });
  mkdirSync(folder.file("first"));
  await first.run(commandOf("secret"));
  assert.equal(readFileSync(folder.file("cluster", "secret"), "utf8"), secret);
  // A node that has lost its volume must not start a new site.
  await first.start(commandOf("first"), [first, second]);
  await first.main!.waitFor("a new cluster needs every listed node to answer");
});
