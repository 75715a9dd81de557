/** Tests the start of a node with --peers against real gateways, whose brokers and registry are in memory. */
import assert from "node:assert/strict";
import { mkdirSync, rmSync, writeFileSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { allowFounding, resolvePeerMembership } from "../../../src/app/join_by_peers.ts";
import { publishRevocation } from "../../../src/broker/gateway/access_registry.ts";
import { createGatewayCertificates } from "../../../src/broker/gateway/certificate_authority.ts";
import { answerQuestion, derivePeerInvitation, readPeerSecret } from "../../../src/broker/gateway/peer_secret.ts";
import { surveyPeers } from "../../../src/broker/gateway/peer_survey.ts";
import { Gateway, parseJoinRequest } from "../../../src/broker/gateway/server.ts";
import { GatewayStore } from "../../../src/broker/gateway/store.ts";
import { JOIN_PROTOCOL } from "../../../src/broker/gateway/tls_thread.ts";
import { type Flags, loadConfig } from "../../../src/config/load.ts";
import { EXIT } from "../../../src/core/errors.ts";
import { NEVER, pollUntil } from "../../../src/core/retry.ts";
import { systemClock, systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { createTlsAdapter } from "../../../src/runtime/tls.ts";
import { readMemberFile } from "../../../src/state/membership_file.ts";
import { confirmProbe } from "../../../src/state/probes.ts";
import { readStatus } from "../../../src/state/status.ts";
import { createMemoryRegistry, MemoryKeyValueStore } from "../../harness/doubles/memory_registry.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { WAIT_TIMEOUT_MS } from "../../harness/runner/process.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";
import { freePort } from "../../harness/servers/nats.ts";

const HOST = "127.0.0.1";
const [SECRET, OTHER_SECRET] = ["0123456789abcdef".repeat(2), "fedcba9876543210".repeat(2)];
const RETRY_MS = 50;

function waitUntil(condition: () => boolean): Promise<boolean> {
  return pollUntil(condition, RETRY_MS, systemClock, AbortSignal.timeout(WAIT_TIMEOUT_MS));
}

/** Prepares two listed machines, 0 and 1. Each has its own copy of the secret. */
async function createMachines() {
  const stack = new AsyncDisposableStack();
  const folder = stack.use(await tempFolder());
  const ports = [await freePort(), await freePort()];
  const peers = ports.map((port) => `${HOST}:${port}`);
  const [dbPath, secretFile] = [(i: number) => folder.file(`${i}.db`), (i: number) => folder.file(`${i}.secret`)];
  const setSecret = (index: number, secret: string) => writeFileSync(secretFile(index), `${secret}\n`);
  for (const index of [0, 1]) setSecret(index, SECRET);

  const start = (index: number, flags: Flags = {}) => {
    const own = { dbPath: dbPath(index), peerSecretFile: secretFile(index), brokerAddr: peers[index]! };
    const given = loadConfig({ flags: { peers, ...own, ...flags }, variables: {}, directory: folder.path });
    const [log, stop] = [createRecordingLog(), new AbortController()];
    const clock = {
      now: () => systemClock.now(),
      sleep: (_: number, s: AbortSignal) => systemClock.sleep(RETRY_MS, s),
    };
    const [auxiliaries, runtime] = [[{ dbPath: `${dbPath(index)}.second` }], { ...systemRuntime(log), clock }];
    const result = resolvePeerMembership({ given, auxiliaries, runtime, signal: stop.signal });
    const ended = Promise.allSettled([result]);
    stack.defer(async () => {
      stop.abort();
      await ended;
    });
    const hasLogged = (pattern: RegExp) => log.entries.some((entry) => pattern.test(JSON.stringify(entry)));
    return { given, result, hasLogged };
  };

  /** Makes machine 0 a member with a broker. */
  const openGateway = async () => {
    const [directory, log] = [`${dbPath(0)}-marmot`, createRecordingLog()];
    mkdirSync(directory);
    const [store, registry] = [new GatewayStore(directory), createMemoryRegistry(new MemoryKeyValueStore())];
    store.saveSettings({ host: HOST, port: ports[0]! }, await createGatewayCertificates());
    const backend = {
      address: () => Promise.resolve({ clients: { host: HOST, port: ports[0]! }, routes: undefined }),
      reload: () => Promise.resolve(),
      readPeerSecret: () => readPeerSecret(secretFile(0)),
    };
    const gateway = stack.adopt(new Gateway(directory, backend, [], log), (opened) => opened.close());
    gateway.revocations.follow({ registry, key: "seed", name: "seed", isSeed: true });
    await gateway.opened;
    return { store, registry };
  };
  const readKey = (index: number) => readMemberFile(`${dbPath(index)}-marmot`)?.key;
  const dispose = () => stack.disposeAsync();
  return { peers, ports, dbPath, setSecret, start, openGateway, readKey, stack, [Symbol.asyncDispose]: dispose };
}

function execute(path: string, sql: string): void {
  using db = new DatabaseSync(path);
  db.exec(sql);
}

const SETUP = `CREATE TABLE note(id INTEGER PRIMARY KEY AUTOINCREMENT);
  CREATE VIRTUAL TABLE search USING fts5(body, content='');
  CREATE TABLE django_migrations(id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO django_migrations VALUES (1);`;

for (
  const [data, suffix, sql] of [
    ["rows", "", "INSERT INTO note VALUES (1)"],
    ["rows in its second database", ".second", "INSERT INTO note VALUES (1)"],
    ["used IDs", "", "INSERT INTO note VALUES (5000); DELETE FROM note"],
    ["rows in a contentless index", "", "INSERT INTO search VALUES ('kept')"],
  ] as const
) {
  test(`the node that has ${data} creates the cluster, although it is listed last`, async () => {
    await using machines = await createMachines();
    execute(machines.dbPath(0), SETUP);
    execute(machines.dbPath(1) + suffix, SETUP + sql);
    const nodes = [machines.start(0), machines.start(1)];
    await Promise.race(nodes.map(({ result }) => result));
    assert.deepEqual(nodes.map(({ hasLogged }) => hasLogged(/creating one/)), [false, true]);
  });
}

test("a node with rows waits while its store is unreadable", async () => {
  await using machines = await createMachines();
  execute(machines.dbPath(1), `${SETUP} INSERT INTO note VALUES (1)`);
  const store = `${machines.dbPath(1)}.store`;
  writeFileSync(store, "not a directory");
  const [empty, filled] = [machines.start(0), machines.start(1, { store })];
  await waitUntil(() => [empty, filled].every(({ hasLogged }) => hasLogged(/cannot check its store/)));
  rmSync(store);
  mkdirSync(store);
  assert.equal(await filled.result, undefined);
});

test("the status and the probes of a waiting node say why it waits, and only liveness passes", async () => {
  await using machines = await createMachines();
  const { hasLogged } = machines.start(0);
  await waitUntil(() => hasLogged(/these have not/));
  const [path, reason] = [machines.dbPath(0), /still starting .*these have not: 127\.0\.0\.1:\d+/];
  await assert.rejects(readStatus(path), reason);
  for (const probe of ["startup", "readiness"] as const) assert.match((await confirmProbe(probe, path))!, reason);
  assert.equal(await confirmProbe("liveness", path), undefined);
});

test("a node whose first start was interrupted continues without asking, and may still create its database", async () => {
  await using machines = await createMachines();
  mkdirSync(`${machines.dbPath(0)}-marmot/nats`, { recursive: true });
  const { given, result } = machines.start(0);
  assert.equal(await result, undefined);
  assert.equal(allowFounding(given).config.create, true);
});

test("a node with another secret waits, and joins once the member has that secret too", async () => {
  await using machines = await createMachines();
  const { store } = await machines.openGateway();
  machines.setSecret(1, OTHER_SECRET);
  const { result, hasLogged } = machines.start(1);
  await waitUntil(() => hasLogged(/it has another secret/));
  assert.deepEqual(store.members(), []);
  machines.setSecret(0, OTHER_SECRET);
  await result;
  assert.deepEqual(store.members().map(({ key }) => key), [machines.readKey(1)]);
});

test("a listener without the secret learns nothing, and cannot replay an answer", async () => {
  await using machines = await createMachines();
  const requests: string[] = [];
  let recorded: unknown;
  const listen = { host: HOST, port: machines.ports[1]!, protocols: [JOIN_PROTOCOL], handshakeTimeoutMs: 10_000 };
  const listener = await createTlsAdapter().listen(
    { ...await createGatewayCertificates(), ...listen },
    (stream) =>
      stream.once("data", (data) => {
        requests.push(String(data));
        // Only the first answer is genuine, which is one too few for a new cluster.
        const { peer } = parseJoinRequest(String(data));
        const answer = { state: "none", id: "other", contents: "nothing", backup: "none" } as const;
        recorded ??= answerQuestion(peer, SECRET, () => answer);
        stream.end(JSON.stringify({ refusal: "", peer: recorded }));
      }),
  );
  machines.stack.defer(() => void listener.close());
  const { hasLogged } = machines.start(0);
  await waitUntil(() => hasLogged(/it has another secret/));
  assert.ok(!hasLogged(/creating one/));
  assert.ok(requests.every((text) => !text.includes(SECRET) && !text.includes(derivePeerInvitation(SECRET))));
});

test("a list of one name creates a cluster on that node, and admits no other", async () => {
  await using machines = await createMachines();
  const peers = machines.peers.slice(0, 1);
  await assert.rejects(machines.start(1, { peers }).result, { exitCode: EXIT.usage, message: /lists only/ });
  assert.equal(await machines.start(0, { peers }).result, undefined);
});

test("a short secret stops a new node, but not a member", async () => {
  await using machines = await createMachines();
  await machines.openGateway();
  machines.setSecret(1, SECRET.slice(1));
  await assert.rejects(machines.start(1).result, { exitCode: EXIT.usage, message: /fewer than 32 characters/ });
  machines.setSecret(1, SECRET);
  const { flags } = (await machines.start(1).result)!;
  machines.setSecret(1, "short");
  const { result, hasLogged } = machines.start(1);
  assert.deepEqual((await result)!.flags, flags);
  assert.ok(hasLogged(/until its secret is usable/));
});

test("a forgotten node joins again with a new key, unless the secret was replaced", async () => {
  await using machines = await createMachines();
  const { store, registry } = await machines.openGateway();
  await machines.start(1).result;
  const key = machines.readKey(1)!;
  await publishRevocation(registry, key);
  store.revoke([key]);
  machines.setSecret(0, OTHER_SECRET);
  await machines.start(1).result;
  assert.deepEqual(store.members(), []);
  machines.setSecret(1, OTHER_SECRET);
  // A member's start does not wait long for an answer.
  while (machines.readKey(1) === key) await machines.start(1).result;
  assert.deepEqual(store.members().map(({ key }) => key), [machines.readKey(1)]);
});

test("every IPv4 address of a name is asked", async () => {
  await using machines = await createMachines();
  await machines.openGateway();
  const found = ["::1", "127.0.0.2", HOST];
  const [port] = machines.ports;
  const replies = await surveyPeers([`group:${port}`], SECRET, NEVER, { resolve: () => Promise.resolve(found) });
  assert.deepEqual(replies.map(({ address, state }) => [address, state]), [
    [`${HOST}:${port}`, "member"],
    [`127.0.0.2:${port}`, "unknown"],
  ]);
});

test("the list needs a secret and valid names, and excludes a broker's own listener", () => {
  const load = (flags: Flags) => loadConfig({ flags, variables: {}, directory: "/" });
  const valid = { peers: ["a,b.example:443", "[::1]"], peerSecretFile: "secret" };
  assert.deepEqual(load(valid).config.peers, ["a", "b.example:443", "[::1]"]);
  assert.throws(() => load({ peers: ["a"] }), /requires --peer-secret-file/);
  assert.throws(() => load({ ...valid, peers: ["nats://a"] }), /a host with an optional port/);
  assert.throws(() => load({ ...valid, listen: "127.0.0.1:4222" }), /Cannot use --listen with --peers/);
});
