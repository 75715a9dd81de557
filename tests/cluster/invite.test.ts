/** Tests joining by invitation, in which a remote node connects through the TLS gateway with its own key. */
import assert from "node:assert/strict";
import { existsSync, mkdirSync, readdirSync, readFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { connect as connectPlain } from "node:net";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, nkeyAuthenticator, nkeys } from "@nats-io/transport-node";
import { requestMembership } from "../../src/broker/gateway/client.ts";
import { encodeInvitation, parseInvitation } from "../../src/broker/gateway/invitation.ts";
import { App } from "../harness/applications/app.ts";
import { type Cluster, isolatedClusterTests, waitUntil } from "../harness/processes/cluster.ts";
import { freePort, startNatsServer } from "../harness/servers/nats.ts";
import { type Program, type ProgramResult, runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";
import { GATEWAY_SERVER_NAME } from "../../src/nats/address.ts";

const FAILURE = 1;
const USAGE = 2;
const CONFLICT = 5;
const REFUSED = 6;
const ROWS = 2_000;

// Keep a single broker. Other files test automatic cluster formation.
process.env.MARMOT_BROKER = "never";

const test = isolatedClusterTests({
  nodes: 1,
  broker: "embedded",
  prepare:
    `PRAGMA journal_mode = WAL; CREATE TABLE page(id INTEGER PRIMARY KEY, body); CREATE TABLE draft(id TEXT PRIMARY KEY);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${ROWS}) INSERT INTO page SELECT i, 'x' FROM n`,
  args: ["--exclude", "draft"],
});

async function expectSuccess(running: Promise<ProgramResult>): Promise<string> {
  const { code, stdout, stderr } = await running;
  assert.equal(code, 0, stderr);
  return stdout.trim();
}

async function createInvitation({ a }: Cluster, ...args: string[]): Promise<string> {
  const currentPort = /listen=127\.0\.0\.1:(\d+)/.exec(a.log)?.[1];
  const address = `127.0.0.1:${currentPort ?? await freePort()}`;
  const addressFlags = ["--address", address, "--broker-addr", address];
  return await expectSuccess(runProgram([...marmotCommand(), "invite", "--db-path", a.path, ...addressFlags, ...args]));
}

/** Returns a database path in a separate directory, which simulates another machine. */
function createDatabasePath({ folder }: Cluster, name: string): string {
  mkdirSync(folder.file(name), { recursive: true });
  return folder.file(name, "my.db");
}

interface RemoteNode extends AsyncDisposable {
  readonly marmot: Program;
  readonly app: App;
}

async function startRemoteNode(path: string, ...args: string[]): Promise<RemoteNode> {
  const marmot = await startProgram([...marmotCommand(), "--db-path", path, ...args]);
  await marmot.waitFor(/ connected broker=/);
  const app = await App.start(path);
  const dispose = async () => {
    await app[Symbol.asyncDispose]();
    await marmot.stop();
  };
  return { marmot, app, [Symbol.asyncDispose]: dispose };
}

const hasPage = (app: App, id: number) => async () =>
  await app.value("SELECT count(*) FROM page WHERE id = ?", id) === 1;

test("joins with an invitation and restarts without one", async (cluster) => {
  const { a } = cluster;
  const invitation = await createInvitation(cluster);
  const path = createDatabasePath(cluster, "other");
  {
    await using other = await startRemoteNode(path, "--join", invitation);
    assert.equal(await other.app.value("SELECT count(*) FROM page"), ROWS);
    await a.app.run("INSERT INTO page VALUES (-1, 'from the first node')");
    await other.app.run("INSERT INTO page VALUES (-2, 'from the new node')");
    await other.app.run("INSERT INTO draft VALUES ('its own')");
    await waitUntil("the new node receives the row", hasPage(other.app, -1));
    await waitUntil("the inviting node receives the row", hasPage(a.app, -2));
    assert.equal(await a.app.value("SELECT count(*) FROM draft"), 0);
    const { secret } = parseInvitation(invitation);
    for (const log of [other.marmot.output, a.log]) assert.ok(!log.includes(invitation) && !log.includes(secret), log);
  }
  await a.app.run("INSERT INTO page VALUES (-3, 'while it was away')");
  {
    await using other = await startRemoteNode(path);
    await waitUntil("the restarted node catches up", hasPage(other.app, -3));
  }
  // The database is lost but the data directory survives. A container passes the same invitation at every start.
  rmSync(path);
  await using other = await startRemoteNode(path, "--join", invitation);
  assert.equal(await other.app.value("SELECT count(*) FROM page"), ROWS + 3);
});

test("a downloaded file appears with its own ID partition, and empty tables are replaced", async (cluster) => {
  const invitation = await createInvitation(cluster, "--uses", "2");
  const [path, blank] = [createDatabasePath(cluster, "early"), createDatabasePath(cluster, "blank")];
  await using _ = await startProgram([...marmotCommand(), "--db-path", path, "--join", invitation]);
  for (const signal = AbortSignal.timeout(60_000); !existsSync(path);) await sleep(1, undefined, { signal });
  using early = new DatabaseSync(path, { timeout: 10_000 });
  const insert = "INSERT INTO page(body) VALUES ('new') RETURNING id";
  assert.notEqual(early.prepare(insert).get()!.id, await cluster.a.app.value(insert));
  using migrated = new DatabaseSync(blank);
  migrated.exec("CREATE TABLE page(id INTEGER PRIMARY KEY, body)");
  await using other = await startRemoteNode(blank, "--join", invitation);
  await waitUntil("it has all rows", async () => await other.app.value("SELECT count(*) FROM page") === ROWS + 2);
});

test(
  "reads an invitation from a file, the environment or standard input, even if an application has the database open",
  async (cluster) => {
    const invitation = await createInvitation(cluster, "--uses", "3");
    writeFileSync(cluster.folder.file("invitation"), `${invitation}\n`);
    await using _ = await startRemoteNode(
      createDatabasePath(cluster, "file"),
      "--join",
      cluster.folder.file("invitation"),
    );
    const path = createDatabasePath(cluster, "variable");
    await using app = await App.start(path);
    assert.equal(await app.value("SELECT count(*) FROM sqlite_schema"), 0);
    const command = [...marmotCommand(), "--db-path", path];
    await using byVariable = await startProgram(command, { env: { MARMOT_JOIN: invitation } });
    await byVariable.waitFor(/ connected broker=/);
    assert.equal(await app.value("SELECT count(*) FROM page"), ROWS);
    const third = createDatabasePath(cluster, "input");
    await using byInput = await startProgram([...marmotCommand(), "--db-path", third, "--join", "-"]);
    byInput.write(invitation);
    await byInput.waitFor(/ connected broker=/);
    const fourth = await runProgram([
      ...marmotCommand(),
      "--db-path",
      createDatabasePath(cluster, "fourth"),
      "--join",
      invitation,
    ]);
    assert.equal(fourth.code, REFUSED, fourth.stderr);
    assert.match(fourth.stderr, /the invitation was used already/);
  },
);

test("admits several nodes at the same time", async (cluster) => {
  const invitation = parseInvitation(await createInvitation(cluster, "--uses", "20"));
  const { addresses: [servers], authority: ca } = invitation;
  const tls = { handshakeFirst: true, ca, servername: GATEWAY_SERVER_NAME };
  const users = Array.from({ length: 20 }, () => nkeys.createUser());
  const { signal } = new AbortController();
  await Promise.all(users.map((user) => requestMembership(invitation, user.getPublicKey(), "my.db", signal)));
  for (const user of users) {
    const logIn = async () =>
      (await connect({ servers, tls, authenticator: nkeyAuthenticator(user.getSeed()) })).close();
    await waitUntil("the broker accepts the key", () => logIn().then(() => true, () => false));
  }
});

test("rejects a truncated, expired or unknown invitation without creating a database", async (cluster) => {
  const assertJoinFails = async (name: string, invitation: string, code: number, reason: RegExp) => {
    const path = createDatabasePath(cluster, name);
    const result = await runProgram([...marmotCommand(), "--db-path", path, "--join", invitation]);
    assert.equal(result.code, code, result.stderr);
    assert.match(result.stderr, reason);
    assert.equal(readdirSync(cluster.folder.file(name)).includes("my.db"), false);
  };
  const invitation = await createInvitation(cluster);
  await assertJoinFails("cut", invitation.slice(0, -20), USAGE, /the invitation is invalid or incomplete/);
  await assertJoinFails("other", "hello", USAGE, /the invitation file hello does not exist/);
  await assertJoinFails(
    "expired",
    await createInvitation(cluster, "--expires", "1ms"),
    REFUSED,
    /the invitation has expired/,
  );
  await assertJoinFails(
    "guessed",
    encodeInvitation({ ...parseInvitation(invitation), secret: "guessed" }),
    REFUSED,
    /there is no such invitation/,
  );
  // The gateway's certificate is not signed by the invitation's CA, so the client must not send the secret.
  const foreign = parseInvitation(await createInvitation(cluster));
  const { createGatewayCertificates: makeCertificates } = await import(
    "../../src/broker/gateway/certificate_authority.ts"
  );
  const { authority } = await makeCertificates();
  const stranger = runProgram([
    ...marmotCommand(),
    ...["--db-path", createDatabasePath(cluster, "foreign"), "--join", encodeInvitation({ ...foreign, authority })],
  ]);
  assert.match((await stranger).stderr, /Cannot reach the inviting node.*certificate/i);
});

soakOnly(test)(
  "reports a gateway port that is in use, and invites on another port with the doctor summary",
  async (cluster) => {
    const reverted = await runProgram([...marmotCommand(), "ids", cluster.a.path, "--revert", "page"]);
    assert.equal(reverted.code, 0, reverted.stderr);
    await using other = await startNatsServer();
    const invite = (port: number) => {
      const address = `127.0.0.1:${port}`;
      const addressFlags = ["--address", address, "--broker-addr", address];
      return runProgram([...marmotCommand(), "invite", "--db-path", cluster.a.path, ...addressFlags]);
    };
    const portInUse = await invite(other.port);
    assert.equal(portInUse.code, FAILURE, portInUse.stderr);
    assert.match(
      portInUse.stderr,
      new RegExp(`on port ${other.port}: .*in use.*Choose another port with --address HOST:PORT`, "i"),
    );
    const { code, stderr } = await invite(await freePort());
    assert.equal(code, 0, stderr);
    assert.match(stderr, /Before you write on a second node: .*Keys can collide/);
  },
);

soakOnly(test)("ignores a node's own invitation and leaves the node unchanged", async (cluster) => {
  const { a } = cluster;
  const invitation = await createInvitation(cluster);
  const join = () => runProgram([...marmotCommand(), a.path, "--join", invitation]);
  const whileRunning = await join();
  assert.equal(whileRunning.code, CONFLICT, whileRunning.stderr);
  const path = createDatabasePath(cluster, "other");
  await using other = await startRemoteNode(path, "--join", invitation);
  await a.stop();
  a.marmot = await startProgram([...marmotCommand(), a.path, "--join", invitation]);
  await a.marmot.waitFor(/continuing with the existing membership.* connected broker=/s);
  await a.app.run("INSERT INTO page VALUES (-1, 'after all that')");
  await waitUntil("the gateway accepts connections again", hasPage(other.app, -1), { nodes: [a] });
});

test("restores the inviting node's lost database from an invited node", async (cluster) => {
  const { a } = cluster;
  await using other = await startRemoteNode(
    createDatabasePath(cluster, "other"),
    "--join",
    await createInvitation(cluster),
  );
  await other.app.run("INSERT INTO page VALUES (-1, 'from the new node')");
  await waitUntil("the inviting node receives the row", hasPage(a.app, -1));
  await a.restartWithoutDatabase();
  assert.equal(await a.app.value("SELECT count(*) FROM page"), ROWS + 1);
  await a.app.run("INSERT INTO page VALUES (-2, 'after that')");
  await waitUntil("the invited node receives the row", hasPage(other.app, -2));
});

soakOnly(test)("downloads the database again after a member is moved and only a WAL file remains", async (cluster) => {
  const invitation = await createInvitation(cluster);
  const path = createDatabasePath(cluster, "before");
  await (await startRemoteNode(path, "--join", invitation))[Symbol.asyncDispose]();
  renameSync(cluster.folder.file("before"), cluster.folder.file("after"));
  const moved = cluster.folder.file("after", "my.db");
  rmSync(moved);
  writeFileSync(`${moved}-wal`, "left over");
  await using other = await startRemoteNode(moved);
  assert.equal(await other.app.value("SELECT count(*) FROM page"), ROWS);
});

test("rejects unauthenticated and plaintext clients at the gateway", async (cluster) => {
  const { addresses: [address = ""], authority: ca } = parseInvitation(await createInvitation(cluster));
  const port = Number(address.split(":")[1]);
  const tls = { handshakeFirst: true, ca, servername: GATEWAY_SERVER_NAME };
  const options = { servers: address, maxReconnectAttempts: 0, timeout: 5_000 };
  await assert.rejects(connect({ ...options, tls }), /authorization/i);
  const withoutCa = { handshakeFirst: true, servername: GATEWAY_SERVER_NAME };
  await assert.rejects(connect({ ...options, tls: withoutCa }), /certificate/i);
  const plain = connectPlain(port, "127.0.0.1");
  plain.write("CONNECT {}\r\nPING\r\n");
  const received: string[] = [];
  plain.setEncoding("latin1").on("data", (text: string) => received.push(text));
  await new Promise((resolve) => plain.once("error", resolve).once("close", resolve));
  assert.doesNotMatch(received.join(""), /INFO|PONG/);
});

test("lists the cluster's nodes and locks out a forgotten node", async (cluster) => {
  const { a } = cluster;
  const marmot = (...args: string[]) => runProgram([...marmotCommand(), ...args, "--db-path", a.path]);
  const path = createDatabasePath(cluster, "other");
  const invitation = await createInvitation(cluster);
  await using other = await startRemoteNode(path, "--join", invitation);
  const nodes = async () => JSON.parse(await expectSuccess(marmot("nodes", "--json")));
  const findNode = async (name: string) => (await nodes()).find((node: { name: string }) => node.name.endsWith(name));
  // A node enters the directory only after it has connected.
  const isListed = async () => await findNode("other/my.db") !== undefined;
  await waitUntil("the node is listed", isListed);
  assert.deepEqual([(await findNode("a.db")).state, (await findNode("other/my.db")).state], ["runs", "runs"]);
  assert.match(
    await expectSuccess(marmot("nodes")),
    /other\/my\.db +\d\S+ +running +0 +0 +equal[^]*No snapshot has been taken yet/,
  );
  await other.marmot.kill();
  await a.app.run("INSERT INTO page VALUES (-1, 'it does not get this')");
  await cluster.settled();
  const { state, behind, id } = await findNode("other/my.db");
  assert.deepEqual([state, behind.messages > 0], ["silent", true]);
  await using restarted = await startProgram([...marmotCommand(), "--db-path", path]);
  await restarted.waitFor(/ connected broker=/);
  await waitUntil("the restarted node catches up", hasPage(other.app, -1));
  assert.match(await expectSuccess(marmot("forget", id)), /Forgot .*other\/my\.db/);
  await restarted.waitFor(/rejected the credentials\. .*join again with a new invitation/);
  await restarted.stop();
  rmSync(`${path}-marmot/member.json`);
  const returning = await runProgram([...marmotCommand(), path, "--join", invitation]);
  assert.equal(returning.code, REFUSED, returning.stderr);
  assert.match(returning.stderr, /this node was forgotten/);
  {
    await using invitedAgain = await startRemoteNode(path, "--join", await createInvitation(cluster));
    await waitUntil("the node has rejoined", hasPage(invitedAgain.app, -1));
    await waitUntil("the node is listed again", isListed);
  }
  assert.match(await expectSuccess(marmot("forget", id)), /Forgot/);
  assert.equal(await findNode("other/my.db"), undefined);
  const unknown = await marmot("forget", id);
  assert.equal(unknown.code, USAGE, unknown.stderr);
  assert.equal(readFileSync(path).length > 0, true);
});

soakOnly(test)("uses the running node's --broker-addr in an invitation by default", async (cluster) => {
  const path = createDatabasePath(cluster, "told");
  // Only Linux has loopback addresses other than 127.0.0.1 by default.
  const address = `127.0.0.${process.platform === "linux" ? 2 : 1}:${await freePort()}`;
  const node = await startProgram([...marmotCommand(), "--db-path", path, "--create", "--broker-addr", address]);
  await node.waitFor(/ connected broker=.*to add another node, run:\nmarmot invite /s);
  const invitation = await expectSuccess(runProgram([...marmotCommand(), "invite", "--db-path", path]));
  assert.deepEqual(parseInvitation(invitation).addresses, [address]);
  await node.waitFor(new RegExp(`gateway listening for remote nodes listen=${address}`));
  await node.stop();
});
