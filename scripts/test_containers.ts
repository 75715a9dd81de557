/**
 * Operates the container files of packaging/ under traffic, with dist/marmot. Every confirmed write must reach every
 * node. It needs docker, kubectl and helm, and uses only the engine and the cluster that its variables name.
 *
 *     deno task test:containers [NAME]...
 *
 * A name is an installation such as `site` or `compose`, or one scenario of the chart such as `sidecar/full-stop`. The
 * selected scenarios of a mode share one installation.
 */
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { CHART_SCENARIOS } from "../tests/harness/containers/chart_scenarios.ts";
import { ComposeProject, installCompose, upgradeCompose } from "../tests/harness/containers/compose_scenarios.ts";
import { installManifest, upgradeManifest } from "../tests/harness/containers/manifest_scenarios.ts";
import { Namespace } from "../tests/harness/containers/namespace.ts";
import { buildImage, type Image, loadImages, type Variable, VARIABLES } from "../tests/harness/containers/platform.ts";
import { type Mode, Release } from "../tests/harness/containers/release.ts";
import { PROJECT } from "../tests/harness/runner/runtime.ts";

const LOGS = join(PROJECT, ".test-results", "containers");
const DOCKER: Variable[] = ["TEST_DOCKER_HOST"];
const KUBERNETES: Variable[] = [...DOCKER, "TEST_KUBE_CONTEXT", "TEST_IMAGE_LOADER"];

const INSTALLATIONS: Record<string, { needs: readonly Variable[]; run(name: string): Promise<void> }> = {
  "site": { needs: KUBERNETES, run: () => operateChart("site") },
  "sidecar": { needs: KUBERNETES, run: () => operateChart("sidecar") },
  "manifest": { needs: KUBERNETES, run: (name) => operateManifest(name, ["marmot"], installManifest) },
  "manifest-upgrade": {
    needs: [...KUBERNETES, "TEST_PREVIOUS_CHECKOUT"],
    run: (name) => operateManifest(name, ["marmot", "previous"], upgradeManifest),
  },
  "compose": { needs: DOCKER, run: (name) => operateCompose(name, installCompose) },
  "compose-upgrade": {
    needs: [...DOCKER, "TEST_PREVIOUS_CHECKOUT"],
    run: (name) => operateCompose(name, upgradeCompose),
  },
};

async function operateChart(mode: Mode): Promise<void> {
  await loadImages(["app", mode === "site" ? "site" : "marmot"]);
  await using release = new Release(mode);
  await report(`${mode}/install`, release, async () => {
    await release.create();
    await release.deploy();
    await release.waitForCluster();
  });
  for (const [name, scenario] of Object.entries(CHART_SCENARIOS)) {
    if (!selected.includes(mode) && !selected.includes(`${mode}/${name}`)) continue;
    await report(`${mode}/${name}`, release, () => scenario(release));
  }
  release.traffic.checkPlannedSteps();
}

async function operateManifest(name: string, images: Image[], scenario: (namespace: Namespace) => Promise<void>) {
  await loadImages(["app", ...images]);
  await using namespace = new Namespace("app");
  await namespace.create();
  await report(name, namespace, () => scenario(namespace));
  namespace.traffic.checkPlannedSteps();
}

async function operateCompose(name: string, scenario: (project: ComposeProject) => Promise<void>): Promise<void> {
  await buildImage("app");
  await using project = new ComposeProject();
  await report(name, project, () => scenario(project));
}

/** Runs a scenario, and saves the logs whatever its result. */
async function report(name: string, nodes: { describe(): Promise<string> }, scenario: () => Promise<void>) {
  const start = performance.now();
  try {
    await scenario();
  } finally {
    mkdirSync(LOGS, { recursive: true });
    writeFileSync(join(LOGS, `${name.replace("/", "-")}.log`), await nodes.describe().catch(String));
  }
  console.log(`${name} passed in ${Math.round((performance.now() - start) / 1000)} s.`);
}

function exitWithUsage(message: string): never {
  console.error(message);
  process.exit(2);
}

const scenarios = ["site", "sidecar"].flatMap((mode) => Object.keys(CHART_SCENARIOS).map((name) => `${mode}/${name}`));
const known = [...Object.keys(INSTALLATIONS), ...scenarios];
const selected = process.argv.length > 2 ? process.argv.slice(2) : Object.keys(INSTALLATIONS);
if (!selected.every((name) => known.includes(name))) {
  exitWithUsage(`Usage: deno task test:containers [NAME]...\nThe names are ${known.join(", ")}.`);
}
const installations = new Set(selected.map((name) => name.split("/")[0]!));
const missing = new Set(
  [...installations].flatMap((name) => INSTALLATIONS[name]!.needs).filter((name) => !process.env[name]),
);
if (missing.size > 0) exitWithUsage([...missing].map((name) => `Set ${name} to ${VARIABLES[name]}.`).join("\n"));
for (const name of installations) {
  await INSTALLATIONS[name]!.run(name).catch((error) => {
    console.error(`${name} failed. Its logs are in ${LOGS}.`, error);
    process.exitCode = 1;
  });
}
