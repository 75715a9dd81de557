/** An installation of the Helm chart. */
import { join } from "node:path";
import { runChecked } from "../rehearsal/booted_machines.ts";
import { PROJECT } from "../runner/runtime.ts";
import { Namespace } from "./namespace.ts";
import { helmCommand, IMAGES } from "./platform.ts";

const VALUES = {
  site: { image: IMAGES.site, uploads: ["/data/uploads"], readinessPath: "/?q=none", trustedProxies: ["192.0.2.0/24"] },
  sidecar: {
    mode: "sidecar",
    image: IMAGES.app,
    sidecarImage: IMAGES.marmot,
    // The visitors share one address, and must write to every pod.
    service: { sessionAffinity: "None" },
  },
};

export type Mode = keyof typeof VALUES;

export class Release extends Namespace {
  #values: object;

  constructor(readonly mode: Mode) {
    super(mode === "site" ? "marmot" : "app");
    this.#values = VALUES[mode];
  }

  /** Installs or upgrades the release. Later calls keep the changed values. */
  async deploy(changes: object = {}): Promise<void> {
    this.#values = { ...this.#values, ...changes };
    const args = ["upgrade", "--install", "app", join(PROJECT, "packaging", "helm"), "--values", "-"];
    await runChecked([...helmCommand(this.name), ...args], JSON.stringify(this.#values));
  }

  async uninstall(): Promise<void> {
    await runChecked([...helmCommand(this.name), "uninstall", "app"]);
    // With --wait, Helm 4.2 sometimes fails while the pods are still stopping, long before its timeout.
    await this.waitForPods([]);
  }

  /** Returns a key of the generated Secret. */
  async readSecret(key: "secret" | "token"): Promise<string> {
    return atob(await this.kubectl("get", "secret", "app-peers", "--output", `jsonpath={.data.${key}}`));
  }
}
