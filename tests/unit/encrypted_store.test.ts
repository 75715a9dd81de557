/** Tests an encrypted store whose directory is emptied or replaced while a node writes to it. */
import assert from "node:assert/strict";
import { mkdirSync, readdirSync, renameSync, rmSync } from "node:fs";
import { test } from "node:test";
import type { Store } from "../../src/core/store_interface.ts";
import { openStore } from "../../src/backup/stores/open_store.ts";
import { type TempFolder, tempFolder } from "../harness/tmp.ts";

const SIGNAL = new AbortController().signal;
const DATA = new TextEncoder().encode("all rows");
const NAMES = ["snapshots/a.json", "messages/c/1"];

const open = (path: string, passphrase?: string) => openStore(path, { passphrase, variables: {} });
const read = async (store: Store, name: string) => new TextDecoder().decode(await store.get(name, SIGNAL));

/** Opens an encrypted store and writes to it, as a running node would have done. */
async function openPopulatedStore(folder: TempFolder): Promise<{ readonly path: string; readonly store: Store }> {
  const path = folder.file("store");
  mkdirSync(path);
  const store = open(path, "secret");
  for (const name of NAMES) await store.put(name, DATA, SIGNAL);
  return { path, store };
}

test("rewrites the key of an emptied store before other objects, so that earlier objects remain readable", async () => {
  await using folder = await tempFolder();
  const { path, store } = await openPopulatedStore(folder);
  const keys = readdirSync(folder.file("store", "keys"));
  renameSync(path, `${path}-real`);
  mkdirSync(path);
  await Promise.all(NAMES.map((name) => store.put(name, DATA, SIGNAL)));
  assert.deepEqual(readdirSync(folder.file("store", "keys")), keys);
  const reader = open(path, "secret");
  for (const name of NAMES) assert.equal(await read(reader, name), "all rows");
  rmSync(path, { recursive: true });
  renameSync(`${path}-real`, path);
  await store.put("snapshots/b.json", DATA, SIGNAL);
  for (const name of [...NAMES, "snapshots/b.json"]) assert.equal(await read(reader, name), "all rows");
});

test("adopts the key that another node created in the emptied store", async () => {
  await using folder = await tempFolder();
  const { path, store } = await openPopulatedStore(folder);
  rmSync(path, { recursive: true });
  mkdirSync(path);
  const other = open(path, "secret");
  await other.put("snapshots/other.json", DATA, SIGNAL);
  await store.put("snapshots/own.json", DATA, SIGNAL);
  assert.equal(readdirSync(folder.file("store", "keys")).length, 1);
  assert.equal(await read(other, "snapshots/own.json"), "all rows");
});

test("distinguishes an encrypted store with a missing key from an unencrypted store", async () => {
  await using folder = await tempFolder();
  const { path, store } = await openPopulatedStore(folder);
  rmSync(folder.file("store", "keys"), { recursive: true });
  const missingKeyError = /it is encrypted, but its key is missing\. Restore its "keys" directory/;
  const restarted = open(path, "secret");
  await assert.rejects(restarted.list("snapshots", SIGNAL), missingKeyError);
  await assert.rejects(restarted.put("snapshots/b.json", DATA, SIGNAL), missingKeyError);
  await assert.rejects(read(open(path), NAMES[0]!), missingKeyError);
  // A process that still has the key in memory restores it.
  await store.put("snapshots/b.json", DATA, SIGNAL);
  assert.equal(await read(restarted, NAMES[0]!), "all rows");
  rmSync(path, { recursive: true });
  mkdirSync(path);
  await open(path).put(NAMES[0]!, DATA, SIGNAL);
  await assert.rejects(store.put(NAMES[1]!, DATA, SIGNAL), /it contains unencrypted snapshots/);
  assert.equal(await read(open(path), NAMES[0]!), "all rows");
});
