/** An encrypted store whose folder is emptied, or replaced, while a node writes to it. */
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

/** A process that has written to its store, and goes on. */
async function running(folder: TempFolder): Promise<{ readonly path: string; readonly store: Store }> {
  const path = folder.file("store");
  mkdirSync(path);
  const store = open(path, "secret");
  for (const name of NAMES) await store.put(name, DATA, SIGNAL);
  return { path, store };
}

test("an encrypted store that is emptied gets its key again before anything else, and what was there stays readable", async () => {
  await using folder = await tempFolder();
  const { path, store } = await running(folder);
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

test("a key that another node has made in the emptied store is taken", async () => {
  await using folder = await tempFolder();
  const { path, store } = await running(folder);
  rmSync(path, { recursive: true });
  mkdirSync(path);
  const other = open(path, "secret");
  await other.put("snapshots/other.json", DATA, SIGNAL);
  await store.put("snapshots/own.json", DATA, SIGNAL);
  assert.equal(readdirSync(folder.file("store", "keys")).length, 1);
  assert.equal(await read(other, "snapshots/own.json"), "all rows");
});

test("a store whose key is gone is not taken for one that is not encrypted, nor the other way round", async () => {
  await using folder = await tempFolder();
  const { path, store } = await running(folder);
  rmSync(folder.file("store", "keys"), { recursive: true });
  const isKeyless = /it is encrypted, and its key is gone\. Put the folder "keys" back/;
  const started = open(path, "secret");
  await assert.rejects(started.list("snapshots", SIGNAL), isKeyless);
  await assert.rejects(started.put("snapshots/b.json", DATA, SIGNAL), isKeyless);
  await assert.rejects(read(open(path), NAMES[0]!), isKeyless);
  // who still knows it puts it back
  await store.put("snapshots/b.json", DATA, SIGNAL);
  assert.equal(await read(started, NAMES[0]!), "all rows");
  rmSync(path, { recursive: true });
  mkdirSync(path);
  await open(path).put(NAMES[0]!, DATA, SIGNAL);
  await assert.rejects(store.put(NAMES[1]!, DATA, SIGNAL), /it has snapshots that are not encrypted/);
  assert.equal(await read(open(path), NAMES[0]!), "all rows");
});
