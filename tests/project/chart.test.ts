/** Renders the Helm chart without a cluster. `deno task test:containers` installs it. */
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { OPTIONS } from "../../src/config/options.ts";
import {
  haveHelm,
  haveLinters,
  type Installed,
  runInstalled,
  runLinter,
} from "../harness/applications/applications.ts";
import { parseYaml, readManifest } from "../harness/processes/containers.ts";
import { PROJECT } from "../harness/runner/runtime.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const CHART = join(PROJECT, "packaging", "helm");
const IMAGE = "registry.example/shop:1.0.0";
const EVERY_VALUE = {
  imagePullSecrets: ["registry"],
  command: ["node", "server.js"],
  port: 8080,
  readinessPath: "/healthz",
  env: { GREETING: "hello", MARMOT_LOG_FORMAT: "json" },
  envFrom: [{ secretRef: { name: "shop" } }],
  database: "/data/shop.db",
  uploads: ["/data/uploads", "/data/avatars"],
  store: { url: "s3://bucket/shop?region=eu-west-1", credentialsSecret: "s3", passphraseSecret: "passphrase" },
  metrics: { enabled: true },
  service: { type: "LoadBalancer", annotations: { a: "b" } },
  storage: { className: "fast" },
  offline: "shop-1",
  podAnnotations: { a: "b" },
  serviceAccountName: "shop",
  nodeSelector: { pool: "a" },
  tolerations: [{ key: "pool", operator: "Exists" }],
  volumes: [{ name: "cache", emptyDir: {} }],
  volumeMounts: [{ name: "cache", mountPath: "/cache" }],
};

interface Container {
  readonly name: string;
  readonly command?: string[];
  readonly env?: { name: string; value?: string }[];
  readonly volumeMounts: { name: string }[];
  readonly [setting: string]: unknown;
}

interface Resource {
  readonly kind: string;
  readonly data: Record<string, string>;
  readonly spec: {
    readonly template: { spec: { containers: Container[]; initContainers?: Container[]; [setting: string]: unknown } };
    readonly [setting: string]: unknown;
  };
}

interface Tools {
  readonly helm: Installed;
  readonly linters: Installed;
}

function testChart(name: string, body: (tools: Tools) => Promise<void>): void {
  test(name, async (context) => {
    const helm = await haveHelm(context);
    const linters = helm && await haveLinters(context);
    if (helm !== undefined && linters !== undefined) await body({ helm, linters });
  });
}

function render({ helm }: Tools, values: object, release = "shop"): Promise<string> {
  const args = ["template", release, CHART, "--namespace", "sales", "--kube-version", "1.34.0", "--values", "-"];
  return runInstalled(helm, args, { input: JSON.stringify({ image: IMAGE, ...values }) });
}

async function renderKind(tools: Tools, kind: string, values: object): Promise<Resource | undefined> {
  return (await parseYaml<Resource>(tools.linters, await render(tools, values))).find((found) => found.kind === kind);
}

/** Returns Marmot's container, followed by that of a sidecar's application. */
async function renderContainers(tools: Tools, values: object): Promise<Container[]> {
  const { initContainers = [], containers } = (await renderKind(tools, "StatefulSet", values))!.spec.template.spec;
  return [...initContainers, ...containers];
}

function readVariables({ env = [] }: Container): Record<string, string | undefined> {
  return Object.fromEntries(env.map(({ name, value }) => [name, value]));
}

testChart("both modes pass the linters, with the defaults and with every value", async (tools) => {
  await runInstalled(tools.helm, ["lint", "--strict", CHART, "--kube-version", "1.34.0", "--set", `image=${IMAGE}`]);
  await using folder = await tempFolder();
  const variants = [{}, { mode: "sidecar", port: 0, store: { claim: "backup" } }, EVERY_VALUE, {
    ...EVERY_VALUE,
    mode: "sidecar",
  }];
  // YAML reads an unquoted `no` as a boolean.
  const texts = [await render(tools, {}, "no"), ...await Array.fromAsync(variants, (values) => render(tools, values))];
  writeFileSync(folder.file("all.yaml"), texts.join(""));
  const output = await runLinter(tools.linters, "kubernetes-validate", ["--strict", "all.yaml"], folder.path);
  assert.equal(output.match(/statefulset\//g)?.length, texts.length, output);
});

testChart("a site's values become its command and Marmot's options", async (tools) => {
  const [site, ...others] = await renderContainers(tools, {
    ...EVERY_VALUE,
    trustedProxies: ["10.0.0.0/8", "fd00::/8"],
  });
  assert.deepEqual(others, []);
  assert.deepEqual(site!.command, ["marmot", "serve", "/data/shop.db", "--", "node", "server.js"]);
  assert.deepEqual(readVariables(site!), {
    GREETING: "hello",
    POD_NAME: undefined,
    MARMOT_ADVERTISE_ADDR: "$(POD_NAME).shop.sales.svc:4223",
    MARMOT_FILES: "/data/uploads,/data/avatars",
    MARMOT_HTTP: "0.0.0.0:9180",
    MARMOT_HTTP_TOKEN_FILE: "/cluster/token",
    MARMOT_LOG_FORMAT: "json",
    MARMOT_PEERS: undefined,
    MARMOT_PEER_SECRET_FILE: "/cluster/secret",
    MARMOT_PROXY: "0.0.0.0:8081",
    MARMOT_PROXY_READY: "/healthz",
    MARMOT_PROXY_TARGET: "http://127.0.0.1:8080",
    MARMOT_PROXY_TRUST: "10.0.0.0/8,fd00::/8",
    MARMOT_STORE: "s3://bucket/shop?region=eu-west-1",
    MARMOT_STORE_KEY_ID: undefined,
    MARMOT_STORE_PASSPHRASE_FILE: "/store-passphrase/passphrase",
    MARMOT_STORE_SECRET_FILE: "/store-credentials/secret",
  });
  const known = ["GREETING", "POD_NAME", ...OPTIONS.map(({ variable }) => variable)];
  assert.deepEqual(site!.env!.filter(({ name }) => !known.includes(name)), []);
});

testChart("a sidecar and its application do not get each other's secrets", async (tools) => {
  const [sidecar, app] = await renderContainers(tools, { ...EVERY_VALUE, mode: "sidecar" });
  assert.deepEqual(app!.volumeMounts.map(({ name }) => name), ["data", "temporary", "cache"]);
  assert.deepEqual([readVariables(app!), app!.envFrom], [EVERY_VALUE.env, EVERY_VALUE.envFrom]);
  const { GREETING, MARMOT_LOG_FORMAT } = readVariables(sidecar!);
  assert.deepEqual([GREETING, MARMOT_LOG_FORMAT, sidecar!.envFrom], [undefined, "json", undefined]);
});

testChart("neither Helm, YAML nor Kubernetes interprets the user's text", async (tools) => {
  const text = '{{ fail "x" }} <no value> "a": #b \\ é\n---\n- $(POD_NAME)';
  const escaped = text.replace("$", () => "$$");
  for (const mode of ["site", "sidecar"]) {
    const values = { mode, command: ["echo", text, "010"], env: { A: text, B: "true" } };
    const app = (await renderContainers(tools, values)).at(-1)!;
    const { A, B } = readVariables(app);
    assert.deepEqual([...app.command!.slice(-2), A, B], [escaped, "010", escaped, "true"]);
  }
});

testChart("the list of peers has every pod, and at least three", async (tools) => {
  const listPeers = async (values: object) =>
    (await renderKind(tools, "ConfigMap", values))!.data.peers!.replaceAll(".sales.svc", "");
  assert.equal(await listPeers({}), "shop-0.shop,shop-1.shop,shop-2.shop,shop");
  assert.equal(await listPeers({ offline: "shop-0" }), "shop-0.shop,shop-1.shop,shop-2.shop,shop");
  assert.equal(await listPeers({ replicas: 4 }), "shop-0.shop,shop-1.shop,shop-2.shop,shop-3.shop,shop");
});

testChart("each installation gets a random secret, unless it names its own", async (tools) => {
  const secrets = await Array.fromAsync([1, 2], async () => (await renderKind(tools, "Secret", {}))!.data);
  const values = secrets.flatMap(({ secret, token }) => [atob(secret!), atob(token!)]);
  assert.equal(new Set(values.filter((value) => value.length >= 32)).size, 4);
  const own = await render(tools, { existingSecret: "own" });
  assert.match(own, /secretName: "own"/);
  assert.doesNotMatch(own, /kind: Secret/);
});

testChart("a missing or bad value fails with its name", async (tools) => {
  const cases: [object, RegExp][] = [
    [{ image: "" }, /Set `image`/],
    [{ mode: "proxy" }, /\/mode/],
    [{ replica: 3 }, /'replica' not allowed/],
    [{ replicas: 1 }, /`replicas` must be at least 3/],
    [{ replicas: 0 }, /`replicas` must be at least 3/],
    [{ port: 0 }, /Set `port`/],
    [{ port: 4223 }, /Set `port` to another/],
    [{ database: "app.db" }, /\/database/],
    [{ uploads: ["/data/../tmp/uploads"] }, /is not below \/data/],
    [{ store: { url: "/tmp/backup" } }, /\/store\/url/],
    [{ store: { url: "s3://a", claim: "b" } }, /only one of `store.url` and `store.claim`/],
    [{ sidecarImage: "marmot" }, /Remove `sidecarImage`/],
    [{ mode: "sidecar", trustedProxies: ["10.0.0.1"] }, /`trustedProxies` has no effect/],
    [{ offline: "app-0" }, /such as shop-0/],
    [{ env: { PORT: 3000 } }, /\/env\/PORT/],
    [{ env: { MARMOT_PEERS: "shop-0.shop" } }, /Remove MARMOT_PEERS/],
    [{ env: { MARMOT_JOIN: "invitation" } }, /Remove MARMOT_JOIN/],
    [{ env: { MARMOT_PROXY: "0.0.0.0:80" } }, /Remove MARMOT_PROXY/],
  ];
  for (const [values, message] of cases) await assert.rejects(render(tools, values), message);
  await assert.rejects(render(tools, {}, "shop.example"), /The release's name/);
});

testChart("the plain manifest runs its sidecar as the chart does", async (tools) => {
  const summarize = ({ spec }: Resource) => {
    const { securityContext, terminationGracePeriodSeconds, initContainers } = spec.template.spec;
    const { image: _image, imagePullPolicy: _policy, env, ...sidecar } = initContainers![0]!;
    const options = env!.map(({ name }) => name).filter((name) => name.startsWith("MARMOT_")).sort();
    const { replicas, podManagementPolicy, minReadySeconds, volumeClaimTemplates } = spec;
    const set = { replicas, podManagementPolicy, minReadySeconds, volumeClaimTemplates };
    return { ...set, securityContext, terminationGracePeriodSeconds, sidecar, options };
  };
  const plain = (await readManifest<Resource>(tools.linters, "kubernetes.yaml")).find(({ kind }) =>
    kind === "StatefulSet"
  );
  assert.deepEqual(summarize(plain!), summarize((await renderKind(tools, "StatefulSet", { mode: "sidecar" }))!));
});
