/** Tests that commands find the store of a database's node, and that no secret is copied for them. */
import assert from "node:assert/strict";
import { mkdirSync, readFileSync, statSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { readConfig } from "../../../src/app/resolve_config.ts";
import {
  hasCommandStore,
  keepStore,
  openCommandStore,
  readNodeSecret,
  saveSettings,
} from "../../../src/app/saved_settings.ts";
import type { Flags } from "../../../src/config/load.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const signal = new AbortController().signal;

/** Provides a data directory without a database, and a server that records its requests and has no objects. */
async function setUp() {
  const folder = await tempFolder();
  for (const name of ["my.db-marmot", "store", "other"]) mkdirSync(folder.file(name));
  const requests: { url?: string; authorization?: string }[] = [];
  const server = createServer(({ url, headers: { authorization } }, response) => {
    requests.push({ url, authorization });
    response.writeHead(403, { connection: "close" }).end();
  });
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  const [dbPath, log] = [folder.file("my.db"), createRecordingLog()];
  const load = (flags: Flags, variables = {}) =>
    readConfig({ dbPath, ...flags }, { variables, directory: folder.path });
  const open = async (flags: Flags = {}, variables = {}) =>
    openCommandStore(await load(flags, variables), { variables, directory: "/" }, log);
  return {
    folder,
    dbPath,
    log,
    load,
    open,
    host: `127.0.0.1:${(server.address() as AddressInfo).port}`,
    file: folder.file("my.db-marmot", "settings.json"),
    async start(flags: Flags, variables = {}) {
      const started = keepStore(await load(flags, variables), { environment: { variables, directory: folder.path } });
      saveSettings(dbPath, started.effective, log, started.environment);
      return started;
    },
    /** Returns the first request of a command's store. */
    async request(flags: Flags = {}, variables = {}) {
      requests.length = 0;
      await assert.rejects((await open(flags, variables)).get("object", signal));
      return requests[0]!;
    },
    async [Symbol.asyncDispose]() {
      server.close();
      await folder[Symbol.asyncDispose]();
    },
  };
}

test("a command uses the node's store and passphrase until the node starts with --store off", async () => {
  await using node = await setUp();
  const data = new TextEncoder().encode("row");
  writeFileSync(node.folder.file("passphrase"), "geheim, and long enough");
  const flags = { store: "store", storePassphraseFile: "passphrase" };
  await (await node.open(flags)).put("snapshots/object", data, signal);
  await node.start(flags);
  assert.deepEqual(new Uint8Array((await (await node.open()).get("snapshots/object", signal))!), data);
  assert.equal(await (await node.open({ store: "other" })).get("snapshots/object", signal), undefined);
  assert.equal(hasCommandStore(await node.load({})), true);
  await node.start({ store: "off" });
  assert.equal(hasCommandStore(await node.load({})), false);
  await assert.rejects(node.open(), /no store is configured/);
  assert.equal((await node.start({})).effective.config.store, undefined);
});

test("restarts without --store keep the store with its server, credentials and retention", async () => {
  await using node = await setUp();
  const file = node.folder.file("marmot.toml");
  writeFileSync(file, 'store_secret = "geheim"', { mode: 0o600 });
  const flags = { config: file, store: "s3://bucket", storeKeyId: "key", snapshotKeep: "99", snapshotMaxAge: "400d" };
  const { effective: first } = await node.start(flags, { AWS_ENDPOINT_URL: `http://${node.host}` });
  for (let restart = 0; restart < 2; restart++) {
    const { effective, environment } = await node.start({});
    assert.deepEqual(effective.config, { ...first.config, config: undefined });
    assert.equal(environment.variables.AWS_ENDPOINT_URL, `http://${node.host}`);
  }
  assert.equal((await node.start({ snapshotKeep: "5" })).effective.config.snapshotKeep, 5);
  assert.equal((await node.start({ store: "other" })).effective.config.storeKeyId, undefined);
});

test("secrets are read from the node's files, are not saved, and are not sent to another store", async () => {
  await using node = await setUp();
  const toml = `store_secret = "geheim"\nnats_url = "nats://a"\nnats_token = "geheim too"`;
  writeFileSync(node.folder.file("marmot.toml"), toml);
  await node.start({ config: "marmot.toml", store: `webdav://${node.host}/node`, storeKeyId: "joe" });
  assert.doesNotMatch(readFileSync(node.file, "utf8"), /geheim/);
  assert.equal(statSync(node.file).mode & 0o777, 0o600);
  assert.equal(readNodeSecret(node.dbPath, "natsToken"), "geheim too");
  assert.equal((await node.request()).authorization, `Basic ${btoa("joe:geheim")}`);
  assert.equal((await node.request({}, { MARMOT_STORE_SECRET: "own" })).authorization, `Basic ${btoa("joe:own")}`);
  assert.equal((await node.request({ store: `webdav://${node.host}/other` })).authorization, undefined);
});

test("a line break after the store's key ID is ignored", async () => {
  await using node = await setUp();
  const variables = { MARMOT_STORE_KEY_ID: "id\n", MARMOT_STORE_SECRET: "geheim" };
  const { authorization } = await node.request({ store: `s3://bucket?endpoint=http://${node.host}` }, variables);
  assert.match(authorization!, / Credential=id\//);
});

test("an S3 store keeps the node's endpoint and region, but uses the caller's key", async () => {
  await using node = await setUp();
  const key = { AWS_ACCESS_KEY_ID: "id", AWS_SECRET_ACCESS_KEY: "geheim" };
  await node.start({ store: "s3://bucket" }, {
    ...key,
    AWS_ENDPOINT_URL: `http://${node.host}/node`,
    AWS_REGION: "north",
  });
  assert.doesNotMatch(readFileSync(node.file, "utf8"), /geheim/);
  const { url, authorization } = await node.request({}, { ...key, AWS_ENDPOINT_URL: `http://${node.host}/other` });
  assert.match(`${url} ${authorization}`, /^\/node\/bucket.* Credential=id\/\d+\/north\//);
  await node.start({ store: "s3://bucket" }, { AWS_ENDPOINT_URL: `http://joe:geheim@${node.host}` });
  assert.doesNotMatch(readFileSync(node.file, "utf8"), /geheim/);
});

test("an S3 store keeps the node's profile and its files", async () => {
  await using node = await setUp();
  writeFileSync(node.folder.file("config"), `[profile node]\nendpoint_url = http://${node.host}/node`);
  writeFileSync(node.folder.file("keys"), "[node]\naws_access_key_id = id\naws_secret_access_key = geheim");
  const profile = { AWS_PROFILE: "node", AWS_CONFIG_FILE: "config", AWS_SHARED_CREDENTIALS_FILE: "keys" };
  await node.start({ store: "s3://bucket" }, profile);
  assert.doesNotMatch(readFileSync(node.file, "utf8"), /geheim/);
  const { url, authorization } = await node.request({}, { AWS_PROFILE: "other" });
  assert.match(`${url} ${authorization}`, /^\/node\/bucket.* Credential=id\//);
  await node.start({ store: "s3://bucket" }, { ...profile, AWS_ACCESS_KEY_ID: "id", AWS_SECRET_ACCESS_KEY: "geheim" });
  assert.deepEqual(JSON.parse(readFileSync(node.file, "utf8")).variables, {});
});

test("a damaged file is reported, but does not block a store that the caller specifies", async () => {
  await using node = await setUp();
  writeFileSync(node.file, "{");
  await assert.rejects(node.open(), /Cannot read the node's settings in .*settings\.json/);
  assert.equal((await node.open({ store: "store" })).description, node.folder.file("store"));
  assert.deepEqual(node.log.entries.map(({ message }) => message), ["ignoring the node's settings"]);
});
