/** Installs packaging/kubernetes.yaml, either afresh or over that of the previous release. */
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { PROJECT } from "../runner/runtime.ts";
import type { Namespace } from "./namespace.ts";
import { DATABASE } from "./oracle.ts";
import { IMAGES, readVariable } from "./platform.ts";

const VISITORS_SERVICE = {
  apiVersion: "v1",
  kind: "Service",
  metadata: { name: "app-web" },
  spec: { selector: { app: "app" }, ports: [{ port: 80, targetPort: 3000 }] },
};

export async function installManifest(namespace: Namespace): Promise<void> {
  await namespace.apply(JSON.stringify(VISITORS_SERVICE));
  await applyCurrent(namespace);
  await namespace.waitForCluster();
  await namespace.step("planned", "writing before the loss", () => Promise.resolve());

  await namespace.scale(0);
  await namespace.kubectl("delete", "pvc", "data-app-1", "data-app-2");
  await namespace.apply(readWithImages(PROJECT, "kubernetes-offline.yaml", IMAGES.marmot));
  await namespace.kubectl("wait", "--for=condition=Ready", "--timeout=2m", "pod/app-offline");
  await namespace.marmot("app-offline", "cluster", "take-over", DATABASE, "--force");
  await namespace.kubectl("delete", "pod", "app-offline");
  await namespace.scale(3);
  await namespace.waitForCluster();
  await namespace.step("planned", "writing after the takeover", () => Promise.resolve());
}

export async function upgradeManifest(namespace: Namespace): Promise<void> {
  await namespace.apply(JSON.stringify(VISITORS_SERVICE));
  await namespace.apply(readWithImages(readVariable("TEST_PREVIOUS_CHECKOUT"), "kubernetes.yaml", IMAGES.previous));
  await namespace.waitForReady(["app-0"]);
  const invitation = await namespace.marmot("app-0", "invite", DATABASE, "--uses=100", "--address=app-0.app:4223");
  await namespace.kubectl("create", "secret", "generic", "app-invitation", `--from-literal=invitation=${invitation}`);
  // This ends the delay between their restarts.
  await namespace.kubectl("delete", "pods", "app-1", "app-2");
  await namespace.waitForCluster();

  await namespace.step("unplanned", "upgrading the manifest", async () => {
    await applyCurrent(namespace);
    await namespace.waitForRollout();
    const { invitations } = JSON.parse(await namespace.marmot("app-0", "invite", DATABASE, "--list", "--json"));
    await namespace.marmot("app-0", "invite", DATABASE, "--revoke", invitations[0].id);
    await namespace.kubectl("delete", "secret", "app-invitation");
  });
  await namespace.step("unplanned", "replacing the first volume", () => namespace.deleteWithVolumes("app-0"));
}

async function applyCurrent(namespace: Namespace): Promise<void> {
  const secret = randomBytes(32).toString("hex");
  await namespace.kubectl("create", "secret", "generic", "app-peers", `--from-literal=secret=${secret}`);
  await namespace.apply(readWithImages(PROJECT, "kubernetes.yaml", IMAGES.marmot));
}

function readWithImages(checkout: string, name: string, marmotImage: string): string {
  return readFileSync(join(checkout, "packaging", name), "utf8")
    .replace(/registry\.example\/marmot:\S+/, marmotImage).replace(/registry\.example\/app:\S+/, IMAGES.app);
}
