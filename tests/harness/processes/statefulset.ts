/** Replays the commands and probes of packaging/kubernetes.yaml through a full stop and a rollout with a migration. */
import { randomUUID } from "node:crypto";
import { writeFileSync } from "node:fs";
import { haveLinters } from "../applications/applications.ts";
import { waitUntil } from "./cluster.ts";
import { ContainerHost, readManifest, waitForRows } from "./containers.ts";
import type { SkippableTest } from "../runner/skip.ts";
import { tempFolder } from "../runner/tmp.ts";

const PROBES = ["startupProbe", "readinessProbe", "livenessProbe"] as const;

interface Sidecar extends Record<typeof PROBES[number], { exec: { command: string[] } }> {
  readonly command: string[];
  readonly env: { name: string; value?: string }[];
}

interface Resource {
  readonly kind: string;
  readonly spec: { template: { spec: { initContainers: Sidecar[] } } };
}

/** @param replicas 2 for a single broker, or 3 for a broker cluster */
export async function replayStatefulSet(context: SkippableTest, replicas: 2 | 3): Promise<void> {
  const linters = await haveLinters(context);
  if (linters === undefined) return;
  const resources = await readManifest<Resource>(linters, "kubernetes.yaml");
  const sidecar = resources.find(({ kind }) => kind === "StatefulSet")!.spec.template.spec.initContainers[0]!;
  const probe = async (pod: ContainerHost) => {
    for (const name of PROBES) await pod.waitForProbe(sidecar[name].exec.command);
  };
  const options = sidecar.env.filter(({ name }) => name.startsWith("MARMOT_")).map(({ name, value }) =>
    `${name}=${value}`
  );
  const start = async (pod: ContainerHost) => {
    // Only with local schemas do changes wait for a pod's own migration.
    await pod.start([...options, "MARMOT_SCHEMA=local", ...sidecar.command], pods);
    await probe(pod);
  };
  await using folder = await tempFolder();
  await using first = await ContainerHost.create(folder, "app-0");
  await using second = await ContainerHost.create(folder, "app-1");
  await using third = await ContainerHost.create(folder, "app-2");
  const pods = [first, second, third].slice(0, replicas);

  writeFileSync(folder.file("cluster", "secret"), randomUUID(), { mode: 0o600 });
  await Promise.all(pods.map(start));
  if (replicas === 3) await first.main!.waitFor("broker cluster formed");
  await Promise.all(pods.map((pod) => pod.createTable()));

  // A pod must become ready without a usable broker, in case the others are created only after it.
  for (const pod of pods.toReversed()) await pod.stop();
  const alone = replicas === 3 ? first : second;
  await start(alone);
  alone.sql("INSERT INTO note VALUES ('alone')");
  await Promise.all(pods.filter((pod) => pod !== alone).map(start));
  await waitForRows(pods, "SELECT id FROM note", "alone");

  const migration = "ALTER TABLE note ADD COLUMN title TEXT";
  const [updated, ...outdated] = pods.toReversed();
  updated!.sql(migration);
  updated!.sql("INSERT INTO note VALUES ('new', 'migrated')");
  const status = ["marmot", "status", "/data/app.db", "--json"];
  for (const pod of outdated) {
    await waitUntil("the row is parked", async () => JSON.parse(await pod.run(status)).parked.length > 0);
    await probe(pod);
    await pod.stop();
    await start(pod);
    pod.sql(migration);
  }
  await waitForRows(pods, "SELECT title FROM note WHERE id = 'new'", "migrated");
}
