/** What happens to a release of the chart. Each scenario begins and ends with three pods, so they run in any order. */
import assert from "node:assert/strict";
import { startProgram } from "../runner/process.ts";
import { listPods, THREE_PODS } from "./namespace.ts";
import { DATABASE, eventually } from "./oracle.ts";
import type { Release } from "./release.ts";

const STORE_CLAIM = {
  apiVersion: "v1",
  kind: "PersistentVolumeClaim",
  metadata: { name: "backup" },
  // The cluster has one node, so all pods can mount it.
  spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } },
};

export const CHART_SCENARIOS: Readonly<Record<string, (release: Release) => Promise<void>>> = {
  "rollout": rollOut,
  "replaced": replaceVolumes,
  "full-stop": stopAll,
  "without-first": restartWithoutFirst,
  "scale": scaleToFive,
  "revoked": forgetRemovedPod,
  "outage": removePodInOutage,
  "no-secret": loseSecretAndVolume,
  "one": scaleToOne,
  "take-over": takeOver,
  "reinstall": reinstall,
  "store": loseAllVolumes,
};

async function rollOut(release: Release): Promise<void> {
  const secret = await release.readSecret("secret");
  const text = '$(POD_NAME) $$ {{ .Release.Name }} "a": #b\n';
  await release.step("planned", "rolling out new values", async () => {
    await release.deploy({ metrics: { enabled: true }, env: { GREETING: text } });
    await release.waitForRollout();
  });
  assert.ok(await release.readSecret("secret") === secret, "the upgrade has changed the secret");
  assert.equal(
    JSON.parse(await release.python("app-0", "import json, os; print(json.dumps(os.environ['GREETING']))")),
    text,
  );
  const scrape = `from urllib.request import Request, urlopen
headers = {"Authorization": "Bearer ${await release.readSecret("token")}"}
print(urlopen(Request("http://app-1.app:9180/metrics", headers=headers)).read().decode())`;
  assert.match(await release.python("app-0", scrape), /^marmot_/m);
}

/** Like the upgrade of a node pool, this waits only for readiness. */
function replaceVolumes(release: Release): Promise<void> {
  return release.step("unplanned", "replacing each volume", async () => {
    for (const pod of THREE_PODS) {
      await release.deleteWithVolumes(pod);
      await release.waitForReady();
    }
  });
}

function stopAll(release: Release): Promise<void> {
  return release.step("unplanned", "deleting all pods", () => release.kubectl("delete", "pods", ...THREE_PODS));
}

async function restartWithoutFirst(release: Release): Promise<void> {
  const others = THREE_PODS.slice(1);
  await release.step("unplanned", "restarting two pods without the first", async () => {
    await release.scale(2, 1);
    await release.kubectl("delete", "pods", ...others);
  }, others);
  await release.step("unplanned", "starting the first pod", () => release.scale(3));
}

async function scaleToFive(release: Release): Promise<void> {
  await release.step("planned", "scaling to five pods", async () => {
    await release.kubectl("scale", "statefulset", "app", "--replicas=5");
    // An upgrade keeps the number, and lists the new pods.
    await release.deploy();
  }, listPods(5));
  await release.step("planned", "scaling to three pods", () => release.scale(3));
  await release.deploy();
  assert.match(await release.kubectl("get", "configmap", "app-peers", "--output", "yaml"), /app-4\./);
  await release.kubectl("delete", "pvc", "data-app-3", "data-app-4");
  await release.deploy();
}

async function forgetRemovedPod(release: Release): Promise<void> {
  await release.step("unplanned", "restarting a pod after another was forgotten", async () => {
    await release.scale(4);
    await release.waitForReady(listPods(4));
    const { node } = JSON.parse(await release.marmot("app-3", "status", DATABASE, "--json"));
    await release.scale(3);
    await release.marmot("app-0", "forget", DATABASE, node, "--force");
    await release.kubectl("delete", "pvc", "data-app-3");
    await release.kubectl("delete", "pod", "app-2");
  });
}

/** A sidecar's pod cannot publish its last writes. It must report them, and publish them when it returns. */
async function removePodInOutage(release: Release): Promise<void> {
  await release.step("unplanned", "removing a fourth pod while two brokers are down", async () => {
    await release.scale(4);
    await release.waitForCluster(listPods(4));
    await release.scale(2, 2);
    await eventually(() => assert.rejects(release.marmot("app-3", "status", DATABASE, "--check")));
    await release.marmot("app-3", "status", DATABASE, "--probe", "readiness");
    assert.deepEqual(await release.listReady(), ["app-2", "app-3"]);
    await using log = await startProgram([...release.command, "logs", "app-3", "--container", "marmot", "--follow"]);
    await log.waitFor("connected");
    await release.scale(1, 2);
    if (release.mode === "sidecar") await log.waitFor(/stopping with pending changes.*=[1-9]/);
    await release.scale(4);
  }, listPods(4));
  await release.step("planned", "removing the fourth pod", () => release.scale(3));
  await release.kubectl("delete", "pvc", "data-app-3");
}

/** The upgrade generates another secret, which the running pods must accept without a restart. */
function loseSecretAndVolume(release: Release): Promise<void> {
  return release.step("unplanned", "losing the secret and the first volume", async () => {
    await release.kubectl("delete", "secret", "app-peers");
    await release.deleteWithVolumes("app-0");
    const selector = "involvedObject.name=app-0,reason=FailedMount";
    await eventually(async () =>
      assert.match(await release.kubectl("get", "events", "--field-selector", selector), /app-peers/)
    );
    await release.deploy();
  });
}

async function scaleToOne(release: Release): Promise<void> {
  await release.step("unplanned", "scaling to one pod", async () => {
    assert.match(await release.marmot("app-0", "cluster", "shrink", DATABASE), /runs the only broker/);
    await release.scale(1);
  }, ["app-0"]);
  await release.step("unplanned", "scaling back to three pods", async () => {
    await release.scale(3);
    await release.marmot("app-0", "cluster", "grow", DATABASE);
  });
}

/** The loss happens without traffic, because a takeover gives up the writes that only the lost pods had. */
async function takeOver(release: Release): Promise<void> {
  await release.step("planned", "writing before the loss", () => Promise.resolve());
  await release.scale(0);
  await release.kubectl("delete", "pvc", "data-app-0", "data-app-2");
  // However few pods run, an empty one must not create a cluster.
  await release.scale(1);
  await release.waitForLog("app-0", /waiting for the listed nodes.*app-1/);
  await release.scale(0);
  await release.deploy({ offline: "app-1" });
  await release.kubectl("wait", "--for=condition=Ready", "--timeout=2m", "pod/app-offline");
  await release.marmot("app-offline", "cluster", "take-over", DATABASE, "--force");
  await release.deploy({ offline: "" });
  await release.scale(3);
  // Ready pods must not depend on the broker that was taken over.
  await release.waitForReady();
  await release.deleteWithVolumes("app-1");
  await release.waitForCluster();
  await release.step("planned", "writing after the takeover", () => Promise.resolve());
}

function reinstall(release: Release): Promise<void> {
  return release.step("unplanned", "reinstalling on the same volumes", async () => {
    await release.uninstall();
    await release.deploy();
  });
}

/** The traffic ends before the loss, because the last pod to stop has no majority with which to back up its writes. */
async function loseAllVolumes(release: Release): Promise<void> {
  await release.apply(JSON.stringify(STORE_CLAIM));
  await release.step("unplanned", "reinstalling with a store", async () => {
    await release.uninstall();
    await release.deploy({ store: { claim: STORE_CLAIM.metadata.name } });
    await release.waitForCluster();
    await eventually(() => release.marmot("app-0", "snapshot", DATABASE));
  });
  await release.uninstall();
  await release.kubectl("delete", "pvc", ...THREE_PODS.map((pod) => `data-${pod}`));
  await release.deploy();
  await release.waitForCluster();
  await release.step("planned", "writing after the loss of all volumes", () => Promise.resolve());
}
