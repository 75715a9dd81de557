/** A Kubernetes namespace with restricted Pod Security, for a StatefulSet named `app` and its visitors. */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { runChecked } from "../rehearsal/booted_machines.ts";
import { Traffic } from "../rehearsal/traffic.ts";
import { checkCopies, eventually, type Nodes, waitForBrokers } from "./oracle.ts";
import { IMAGES, kubectlCommand } from "./platform.ts";

export const THREE_PODS = listPods(3);

const VISITORS = {
  apiVersion: "v1",
  kind: "Pod",
  metadata: { name: "visitors" },
  spec: {
    terminationGracePeriodSeconds: 1,
    securityContext: { runAsNonRoot: true, runAsUser: 65532, seccompProfile: { type: "RuntimeDefault" } },
    containers: [{
      name: "visitors",
      image: IMAGES.app,
      command: ["sleep", "infinity"],
      securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: ["ALL"] } },
    }],
  },
};

interface Pod {
  readonly metadata: { readonly name: string; readonly deletionTimestamp?: string };
  readonly status: { readonly conditions?: readonly { type: string; status: string }[] };
}

export function listPods(count: number): string[] {
  return Array.from({ length: count }, (_, ordinal) => `app-${ordinal}`);
}

export class Namespace implements Nodes, AsyncDisposable {
  readonly name = `marmot-test-${randomUUID().slice(0, 8)}`;
  readonly command = kubectlCommand(this.name);
  readonly traffic = new Traffic(
    { shell: () => [...this.command, "exec", "--stdin", "visitors", "--", "sh", "-c"] },
    "python3 /app/traffic.py http://app-web",
  );

  /** @param container the name of the container that runs the application */
  constructor(private readonly container: string) {}

  async create(): Promise<void> {
    await this.kubectl("create", "namespace", this.name);
    await this.kubectl("label", "namespace", this.name, "pod-security.kubernetes.io/enforce=restricted");
    // The namespace's service account appears a moment later.
    await eventually(() => this.#replaceVisitors());
  }

  kubectl(...args: string[]): Promise<string> {
    return runChecked([...this.command, ...args]);
  }

  async apply(manifest: string): Promise<void> {
    await runChecked([...this.command, "apply", "--filename", "-"], manifest);
  }

  marmot(pod: string, ...args: string[]): Promise<string> {
    return this.kubectl("exec", pod, "--container", "marmot", "--", "marmot", ...args);
  }

  python(pod: string, program: string): Promise<string> {
    return this.kubectl("exec", pod, "--container", this.container, "--", "python3", "-c", program);
  }

  /** Runs the pods with these consecutive ordinals, and waits until the others are gone. */
  async scale(replicas: number, start = 0): Promise<void> {
    await this.kubectl(
      "patch",
      "statefulset",
      "app",
      "--patch",
      JSON.stringify({ spec: { replicas, ordinals: { start } } }),
    );
    await this.waitForPods(listPods(start + replicas).slice(start));
  }

  /** Waits until exactly these pods exist. */
  waitForPods(pods: readonly string[]): Promise<void> {
    return eventually(async () =>
      assert.deepEqual((await this.#readPods()).map(({ metadata }) => metadata.name), pods)
    );
  }

  /** Returns once the old pods are gone. The StatefulSet then creates new ones, with empty volumes. */
  async deleteWithVolumes(...pods: string[]): Promise<void> {
    await this.kubectl("delete", "pvc", "--wait=false", ...pods.map((pod) => `data-${pod}`));
    await this.kubectl("delete", "pods", ...pods);
  }

  async waitForRollout(): Promise<void> {
    await this.kubectl("rollout", "status", "statefulset/app", "--timeout=8m");
  }

  /** Waits until exactly these pods are ready. */
  waitForReady(pods = THREE_PODS): Promise<void> {
    return eventually(async () => assert.deepEqual(await this.listReady(), pods));
  }

  async listReady(): Promise<string[]> {
    const isReady = ({ metadata, status }: Pod) =>
      !metadata.deletionTimestamp &&
      status.conditions?.some(({ type, status }) => type === "Ready" && status === "True");
    return (await this.#readPods()).filter(isReady).map(({ metadata }) => metadata.name);
  }

  /** Waits until the pods are ready and, if there are enough, have three complete brokers. */
  async waitForCluster(pods = THREE_PODS): Promise<void> {
    await this.waitForReady(pods);
    if (pods.length >= 3) await waitForBrokers(this, pods[0]!);
  }

  /** Runs an action under traffic. Afterwards, `pods` must be ready, replicate and have every confirmed write. */
  async step(kind: "planned" | "unplanned", name: string, action: () => Promise<unknown>, pods = THREE_PODS) {
    if (kind === "planned") await this.#replaceVisitors();
    await this.traffic.during(kind, name, async () => {
      await action();
      await this.waitForCluster(pods);
    });
    await checkCopies(this, pods);
  }

  waitForLog(pod: string, pattern: RegExp): Promise<void> {
    return eventually(async () => assert.match(await this.kubectl("logs", pod, "--container", "marmot"), pattern));
  }

  /** Returns the state of the pods and their logs. */
  async describe(): Promise<string> {
    const parts = [await this.kubectl("get", "pods,pvc,events", "--output", "wide")];
    for (const { metadata: { name } } of await this.#readPods()) {
      parts.push(`--- ${name}`, await this.kubectl("logs", name, "--all-containers").catch(String));
    }
    return parts.join("\n");
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.kubectl("delete", "namespace", this.name, "--ignore-not-found");
  }

  /** For two minutes after a failed connection, the kernel sends the same address and port to the same deleted pod. */
  async #replaceVisitors(): Promise<void> {
    await runChecked([...this.command, "replace", "--force", "--filename", "-"], JSON.stringify(VISITORS));
    await this.kubectl("wait", "--for=condition=Ready", "--timeout=2m", "pod/visitors");
  }

  async #readPods(): Promise<Pod[]> {
    const selector = "statefulset.kubernetes.io/pod-name";
    return JSON.parse(await this.kubectl("get", "pods", "--selector", selector, "--output", "json")).items;
  }
}
