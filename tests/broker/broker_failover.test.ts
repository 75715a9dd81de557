/** One of three brokers stops or stands still: who reads and writes goes on by the others. */
import assert from "node:assert/strict";
import process from "node:process";
import { test } from "node:test";
import { jetstreamManager } from "@nats-io/jetstream";
import type { Subscription } from "../../src/core/change_stream_interface.ts";
import { SubscriptionLostError } from "../../src/core/errors.ts";
import { hedgedRequest } from "../../src/nats/hedged_request.ts";
import { JetStreamChangeStream } from "../../src/nats/change_stream.ts";
import { eventually } from "../harness/embedded.ts";
import { type TestBroker, ThreeBrokers } from "../harness/three_brokers.ts";

/** Nothing moves by itself; and who stops waits until others have taken over */
const TIMES = { lookMs: 3_600_000, restMs: 3_600_000, handOverMs: 60_000 };
const STREAM = "changes";
const SUBSCRIPTIONS = 8;
const TAKE_BYTES = 1_000_000;
const TAKE_LIMIT_MS = 60_000;

async function streamAt(broker: TestBroker) {
  const link = await broker.link();
  const manager = await jetstreamManager(link.connection, { checkAPI: false, timeout: 3_000 });
  const stream = new JetStreamChangeStream(link, manager, STREAM, STREAM, () => Promise.resolve());
  return { stream, manager, [Symbol.asyncDispose]: () => link.close() };
}

const text = (data: Uint8Array | undefined) => new TextDecoder().decode(data);
const next = (subscription: Subscription) => subscription.take(TAKE_BYTES, AbortSignal.timeout(TAKE_LIMIT_MS));

/** @returns what the subscription brings next, or why it has ended */
async function fate(subscription: Subscription): Promise<string> {
  try {
    return text((await next(subscription))[0]?.data);
  } catch (error) {
    if (!(error instanceof SubscriptionLostError)) throw error;
    return error.message;
  }
}

test("a broker that stops has handed over all that it leads before, and says so to those who read from it", async () => {
  await using brokers = await ThreeBrokers.start(TIMES);
  await using client = await brokers.all[0]!.client();
  const config = { name: STREAM, subjects: [STREAM], num_replicas: 3 };
  const { cluster } = await eventually(() => client.manager.streams.add(config));
  const leader = brokers.byName(cluster?.leader);
  await using other = await streamAt(brokers.all.find((broker) => broker !== leader)!);
  await eventually(() => other.stream.publish(new TextEncoder().encode("before"), "1"));
  const subscriptions = await Promise.all(Array.from({ length: SUBSCRIPTIONS }, () => other.stream.subscribe(1)));
  for (const subscription of subscriptions) assert.equal(await fate(subscription), "before");
  const { name } = leader.server;
  const fed = (await other.manager.consumers.list(STREAM).next()).filter(({ cluster }) => cluster?.leader === name);

  await leader.stop();
  const after = await eventually(() => other.manager.streams.info(STREAM));
  assert.notEqual(after.cluster?.leader, name);
  await eventually(() => other.stream.publish(new TextEncoder().encode("after"), "2"));
  const fates = await Promise.all(subscriptions.map(fate));
  assert.equal(fates.filter((text) => /the server ended it: Server Shutdown/.test(text)).length, fed.length);
  assert.equal(fates.filter((text) => text === "after").length, SUBSCRIPTIONS - fed.length);
  await Promise.all(subscriptions.map((subscription) => subscription.close()));
});

test("a broker that leads a stream stands still: it is read and written by the others", async () => {
  await using brokers = await ThreeBrokers.start(TIMES);
  await using client = await brokers.all[0]!.client();
  const config = { name: STREAM, subjects: [STREAM], num_replicas: 3 };
  const { cluster } = await eventually(() => client.manager.streams.add(config));
  const leader = brokers.byName(cluster?.leader);
  await using other = await streamAt(brokers.all.find((broker) => broker !== leader)!);
  const { pid } = leader.server;
  process.kill(pid!, "SIGSTOP");
  try {
    const sequence = await eventually(() => other.stream.publish(new TextEncoder().encode("meanwhile"), "1"));
    assert.equal(sequence, 1);
    const subscription = await eventually(() => other.stream.subscribe(1));
    assert.equal(await fate(subscription), "meanwhile");
    await subscription.close();
  } finally {
    process.kill(pid!, "SIGCONT");
  }
});

test("a question that gets no answer is asked again; the first answer counts, and later ones are told apart", async () => {
  const questions: PromiseWithResolvers<string>[] = [];
  const late: string[] = [];
  const third = Promise.withResolvers<void>();
  const answer = hedgedRequest(() => {
    const question = Promise.withResolvers<string>();
    if (questions.push(question) === 3) third.resolve();
    return question.promise;
  }, (text) => late.push(text));
  await third.promise;
  questions[1]!.resolve("of the second");
  assert.equal(await answer, "of the second");
  questions[0]!.resolve("of the first");
  await questions[0]!.promise;
  assert.deepEqual(late, ["of the first"]);
  assert.equal(questions.length, 3);
});
