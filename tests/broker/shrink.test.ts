/** Of three brokers one is to have everything. */
import assert from "node:assert/strict";
import { mkdir } from "node:fs/promises";
import { dirname, join } from "node:path";
import { test } from "node:test";
import type { Registry } from "../../src/core/broker_interface.ts";
import { connectBroker, type NatsBroker } from "../../src/nats/jetstream_broker.ts";
import { makeCertificates } from "../../src/broker/gateway/certificate_authority.ts";
import { DoorFolder } from "../../src/broker/gateway/store.ts";
import { bringStoreHome } from "../../src/broker/autocluster/clustered_server.ts";
import { findOthers } from "../../src/broker/autocluster/seed_rejoin.ts";
import { Founder } from "../../src/broker/autocluster/seed.ts";
import {
  changeFact,
  type ClusterPlan,
  parseFact,
  PlanFolder,
  readFact,
} from "../../src/broker/server/cluster_topology.ts";
import { gatherStreams } from "../../src/broker/autocluster/shrink.ts";
import { Succession } from "../../src/broker/autocluster/replace_server.ts";
import { goAlone } from "../../src/broker/autocluster/forced_takeover.ts";
import { CARE_TIMES } from "../../src/broker/server/cluster_monitor.ts";
import { publicKeyOf } from "../../src/broker/server/files.ts";
import { held } from "../../src/nats/stream_pause.ts";
import type { EmbeddedServer } from "../../src/broker/server/supervisor.ts";
import { until } from "../harness/cluster.ts";
import { eventually, ownAddress, startEmbedded } from "../harness/embedded.ts";
import { keptLog } from "../harness/recording_log.ts";
import { type TestBroker, ThreeBrokers } from "../harness/three_brokers.ts";
import { tempFolder } from "../harness/tmp.ts";

const GATHERED_MS = 120_000;
const GUEST = `U${"A".repeat(55)}`;

test("a stream that is made while others move to one broker moves there, too", async () => {
  await using brokers = await ThreeBrokers.start(CARE_TIMES);
  const [one, other] = brokers.all;
  await using client = await other!.client();
  const { streams } = client.manager;
  const add = (name: string) => eventually(() => streams.add({ name, subjects: [name], num_replicas: 3 }));
  for (const name of ["a", "b", "c", "d"]) await add(name);
  const gathering = gatherStreams(one!.server, AbortSignal.timeout(GATHERED_MS));
  await eventually(async () => assert.equal((await streams.info("a")).config.num_replicas, 1));
  await add("late");
  await gathering;
  const { config, cluster } = await streams.info("late");
  assert.deepEqual([config.num_replicas, cluster?.leader], [1, one!.server.name]);
});

test("what a broker held when it died takes messages again without it", async () => {
  await using folder = await tempFolder();
  await using brokers = await ThreeBrokers.start(CARE_TIMES);
  const [first, ...others] = brokers.all;
  const { url, credentialsFile: file } = others[0]!.server;
  const options = { urls: [url], auth: { kind: "credentials", file } as const, replicas: 3 };
  const broker = await eventually(() => connectBroker(options, keptLog()));
  await using client = await others[0]!.client();
  const { streams } = client.manager;
  const { config } = await eventually(() => streams.add({ name: "s", subjects: ["s"], num_replicas: 3 }));
  await eventually(() => client.jetstream.publish("s", "one"));
  await eventually(() => streams.update("s", held(config)));
  await assert.rejects(client.jetstream.publish("s", "two"), /maximum messages exceeded/);

  const member = { key: "first", name: "first", addresses: [], authority: "" };
  const cluster = { id: "", digest: "", members: [member], users: [], ready: true };
  const fact = parseFact(JSON.stringify({ offers: [], cluster, single: true, servers: { first: first!.server.name } }));
  await first!.end();
  const plans = new PlanFolder(folder.path);
  const { signal } = new AbortController();
  const all = others.map(({ server }) => new Succession({ server, plans, replaceAfterMs: 600_000, signal }, keptLog()));
  await until("the stream takes messages", async () => {
    for (const succession of all) await succession.look(fact, broker.registry).catch(() => {/* a leader is elected */});
    return await client.jetstream.publish("s", "two").then(() => true, () => false);
  });
  await Promise.all(all.map((succession) => succession.close()));
  await broker.close();
});

/** @param file with the seed of the first node. @returns a cluster whose other nodes are "two" and "three" */
async function planOf(file: string): Promise<ClusterPlan> {
  const offer = (key: string) => ({ key, name: key, addresses: [`${key}:1`], authority: "" });
  const members = [{ ...offer("one"), key: await publicKeyOf(file) }, offer("two"), offer("three")];
  return { id: "x", digest: "", members, users: [], ready: true };
}

/** The part of the first node's Marmot that looks after the cluster. */
async function found(server: EmbeddedServer, registry: Registry, exchange = () => Promise.resolve()): Promise<Founder> {
  const folder = dirname(server.credentialsFile);
  new DoorFolder(folder).open({ host: "127.0.0.1", port: 1 }, await makeCertificates());
  return new Founder({
    folder,
    name: "one",
    registry,
    addressesOf: () => ["one:1"],
    exchange,
    server: () => server,
    reload: () => Promise.resolve(),
    replaceAfterMs: 600_000,
  }, keptLog());
}

function connected({ url, credentialsFile: file }: EmbeddedServer, replicas: number): Promise<NatsBroker> {
  return eventually(() => connectBroker({ urls: [url], auth: { kind: "credentials", file }, replicas }, keptLog()));
}

test("one broker is left though another was lost before it knew of the cluster, and lets in all nodes", async () => {
  await using brokers = await ThreeBrokers.start(CARE_TIMES);
  const [{ server }, , third] = brokers.all as [TestBroker, TestBroker, TestBroker];
  const folder = dirname(server.credentialsFile);
  const broker = await connected(server, 3);
  await third.end();
  const cluster = await planOf(server.credentialsFile);
  new PlanFolder(folder).write(cluster);
  const known = { cluster, single: true, informed: ["two"], admitted: { two: [GUEST] } };
  await eventually(() => changeFact(broker.registry, (fact) => ({ ...fact, ...known })));
  let isAlone = false;
  const founder = await found(server, broker.registry, () => Promise.resolve(void (isAlone = true)));
  await until("the node goes on alone", () => Promise.resolve(isAlone));
  await founder.close();
  // the second node had invited it
  assert.deepEqual(new DoorFolder(folder).members().map(({ key }) => key), [GUEST]);
  await broker.close();
});

test("a node that was away while one broker was left comes back when there are to be more again", async () => {
  await using folder = await tempFolder();
  const [first, other] = [folder.file("a.db-marmot"), new PlanFolder(folder.file("b.db-marmot"))];
  await mkdir(first);
  const cluster = await planOf(join(first, "credentials"));
  other.write(cluster);
  goAlone(first, cluster, cluster.members[0]!.key);
  await bringStoreHome(first, keptLog());
  await using one = await startEmbedded({ folder: first, listen: await ownAddress() });
  const { registry, close } = await connected(one.server, 1);
  await changeFact(registry, (fact) => ({ ...fact, cluster, single: true }));
  const founder = await found(one.server, registry);
  await until("the cluster is over", async () => (await readFact(registry)).cluster === undefined);
  // marmot cluster grow
  await changeFact(registry, (fact) => ({ ...fact, single: false }));
  assert.equal(await findOthers(other, registry, "one:1"), undefined);
  await founder.close();
  await close();
});
