/** Reaches the Docker engine and the Kubernetes cluster that variables name. It never uses a current context. */
import { join } from "node:path";
import { env } from "node:process";
import { runChecked } from "../rehearsal/booted_machines.ts";
import { PROJECT } from "../runner/runtime.ts";

export const VARIABLES = {
  TEST_DOCKER_HOST: "the Docker engine, such as unix:///var/run/docker.sock",
  TEST_KUBE_CONTEXT: "the context of a disposable Kubernetes cluster with one node, such as kind-kind",
  TEST_IMAGE_LOADER: "a shell command that gives that cluster the image archive on its standard input",
  TEST_PREVIOUS_CHECKOUT: "a checkout of the previous release with its dist/marmot",
};

export type Variable = keyof typeof VARIABLES;

export const IMAGES = {
  site: "localhost/marmot-test/site:current",
  app: "localhost/marmot-test/app:current",
  marmot: "localhost/marmot-test/marmot:current",
  previous: "localhost/marmot-test/marmot:previous",
};

export type Image = keyof typeof IMAGES;

/** These would take precedence over the context. */
const HELM_OVERRIDES = ["HELM_KUBEAPISERVER", "HELM_KUBETOKEN"];

export function readVariable(name: Variable): string {
  const value = env[name];
  if (!value) throw new Error(`Set ${name} to ${VARIABLES[name]}.`);
  return value;
}

export function dockerCommand(): string[] {
  return ["docker", "--host", readVariable("TEST_DOCKER_HOST")];
}

export function kubectlCommand(namespace: string): string[] {
  return ["kubectl", "--context", readVariable("TEST_KUBE_CONTEXT"), "--namespace", namespace];
}

export function helmCommand(namespace: string): string[] {
  const unset = HELM_OVERRIDES.flatMap((name) => ["-u", name]);
  return ["env", ...unset, "helm", "--kube-context", readVariable("TEST_KUBE_CONTEXT"), "--namespace", namespace];
}

export async function buildImage(image: Image): Promise<void> {
  const checkout = image === "previous" ? readVariable("TEST_PREVIOUS_CHECKOUT") : PROJECT;
  const sidecar = ["packaging/Containerfile", "dist"];
  const [file, context] = {
    site: ["packaging/site.Containerfile", "."],
    app: ["tests/harness/containers/app.Containerfile", "tests/harness/rehearsal"],
    marmot: sidecar,
    previous: sidecar,
  }[image].map((path) => join(checkout, path));
  await runChecked([...dockerCommand(), "build", "--quiet", "--tag", IMAGES[image], "--file", file!, context!]);
}

/** Builds images, and gives them to the Kubernetes cluster. */
export async function loadImages(images: readonly Image[]): Promise<void> {
  for (const image of images) await buildImage(image);
  const save = [...dockerCommand(), "save", ...images.map((image) => IMAGES[image])];
  await runChecked(["bash", "-o", "pipefail", "-c", `"$@" | ${readVariable("TEST_IMAGE_LOADER")}`, "bash", ...save]);
}
