/**
 * Checks the container files in packaging/ with Marmot's argument parser and with linters, without running a container.
 */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { parseArguments } from "../../src/cli/parse.ts";
import { VERSION } from "../../src/core/version.ts";
import { haveLinters, runLinter } from "../harness/applications/applications.ts";
import { PROJECT } from "../harness/runner/runtime.ts";

const FILES = ["Containerfile", "site.Containerfile", "kubernetes.yaml"];
const MANIFESTS = ["kubernetes.yaml", "kubernetes-offline.yaml"];
const DATABASE = "/data/app.db";

function readPackagingFile(name: string): string {
  return readFileSync(join(PROJECT, "packaging", name), "utf8");
}

/** Returns the arguments of each Marmot command in a file. */
function extractCommands(text: string): string[][] {
  return [...text.matchAll(/(?:CMD|command:) (\[.*\])$/gm)].map(([, list]): string[] => JSON.parse(list!))
    .map((words) => words[0] === "marmot" ? words.slice(1) : words);
}

test("every Marmot command in the container files is valid and uses the same database", () => {
  for (const name of FILES) {
    const found = extractCommands(readPackagingFile(name));
    assert.ok(found.length >= 2, name);
    for (const command of found) {
      const invocation = parseArguments(command);
      assert.ok(invocation.flags.dbPath === DATABASE, `${name}: ${command.join(" ")}`);
    }
  }
});

test("the Kubernetes manifests and the chart have the current version", () => {
  for (const name of MANIFESTS) assert.ok(readPackagingFile(name).includes(`/marmot:${VERSION}\n`), name);
  assert.ok(readPackagingFile("helm/Chart.yaml").includes(`\nversion: ${VERSION}\n`));
});

test("the container files pass their linters", async (context) => {
  const linters = await haveLinters(context);
  if (linters === undefined) return;
  const lint = (name: string, ...args: string[]) => runLinter(linters, name, args, join(PROJECT, "packaging"));
  await lint("hadolint", "Containerfile", "site.Containerfile");
  await lint("check-jsonschema", "--builtin-schema", "vendor.compose-spec", "compose.yaml");
  assert.match(await lint("kubernetes-validate", "--strict", ...MANIFESTS), /statefulset\/app.*pod\/app-offline/s);
});
