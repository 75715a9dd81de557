/** Tests the mirror of `--files` with real directories and nodes, on an in-memory stream. */
import assert from "node:assert/strict";
import { createHash, randomBytes } from "node:crypto";
import fs from "node:fs";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { pollUntil } from "../../src/core/retry.ts";
import { CHANGED_PATHS_TABLE } from "../../src/core/table_filter.ts";
import { MAX_FILE_BYTES } from "../../src/files/capture.ts";
import { Directories, fingerprintOf } from "../../src/files/directories.ts";
import { FileMirror } from "../../src/files/mirror.ts";
import type { RunningNode } from "../../src/node/node.ts";
import { openDirectoryEvents } from "../../src/runtime/directory_events.ts";
import { readFileStatus } from "../../src/runtime/file_status.ts";
import { systemClock as clock } from "../../src/runtime/system_runtime.ts";
import { createFileTables } from "../../src/sqlite/files/file_tables.ts";
import { queryDatabase } from "../harness/compatibility/node.ts";
import { type MemoryCluster, memoryCluster } from "../harness/memory_cluster.ts";
import { createRecordingLog } from "../harness/recording_log.ts";

const { signal } = new AbortController();
const until = async (holds: () => boolean) => assert.ok(await pollUntil(holds, 10, clock, signal, 60_000), `${holds}`);

function readTree(root: string) {
  const paths = fs.readdirSync(root, { recursive: true, encoding: "utf8" });
  const files = paths.filter((path) => fs.lstatSync(join(root, path)).isFile());
  return Object.fromEntries(files.map((path) => [path, fs.readFileSync(join(root, path), "latin1")]));
}

async function addSite(cluster: MemoryCluster, isWatched: boolean) {
  const member = cluster.add("");
  createFileTables(member.path);
  const node = await member.start({ exclude: [CHANGED_PATHS_TABLE] });
  const folder = `${member.path}.site`;
  const at = (path = "") => join(folder, "uploads", path);
  const site = {
    member,
    node,
    folder,
    at,
    mirror: undefined as unknown as FileMirror,
    async start(id = node.id) {
      const { dbPath, problems, writeLease } = node as RunningNode;
      site.mirror = new FileMirror({
        directories: new Directories([at()], [at("main")]),
        node: { id, dbPath, problems, writeLease },
        events: isWatched ? openDirectoryEvents() : undefined,
        folder,
        clock,
        log: createRecordingLog(),
        isReadOnly: false,
      });
      await site.mirror.start();
    },
    write(path: string, content: string) {
      fs.mkdirSync(dirname(at(path)), { recursive: true });
      fs.writeFileSync(at(path), content, "latin1");
    },
    /** Runs `action` as a write request would, and returns the files that it leaves. */
    request: (action?: () => unknown, bodyBytes?: number) =>
      node.withWriteLease(async (lost) => {
        await site.mirror.prepareWork(lost, bodyBytes);
        action?.();
        await site.mirror.captureChanges(lost);
        return readTree(at());
      }),
    reports: (pattern: RegExp) => until(() => node.problems.active.some(({ reason }) => pattern.test(reason))),
  };
  await site.start();
  return site;
}

type Site = Awaited<ReturnType<typeof addSite>>;

function testPair(name: string, body: (a: Site, b: Site) => Promise<void>, isWatched = true) {
  test(name, async () => {
    await using cluster = await memoryCluster();
    const [a, b] = [await addSite(cluster, isWatched), await addSite(cluster, isWatched)];
    await body(a, b).finally(() => Promise.all([a.mirror.close(), b.mirror.close()]));
  });
}

for (const isWatched of [true, false]) {
  testPair(`the next request sees every change of files, ${isWatched ? "with" : "without"} events`, async (a, b) => {
    const large = randomBytes(5 * 2 ** 20 + 1).toString("latin1");
    const files = { "empty": "", "x/y/large": large, "x/ü 'n\n\\": "text" };
    await a.request(() => Object.entries(files).forEach(([path, content]) => a.write(path, content)));
    assert.ok((await b.request())["x/y/large"] === large);
    await b.request(() => (b.write("x/y/large", "small"), fs.renameSync(b.at("x"), b.at("z")), b.write("x", "file")));
    assert.deepEqual(await a.request(), { "empty": "", "x": "file", "z/y/large": "small", "z/ü 'n\n\\": "text" });
    await b.request(() => (b.write("z/y/new", "1"), fs.chmodSync(b.at("x"), 0o4750)));
    assert.equal((await a.request())["z/y/new"], "1");
    assert.equal(fs.statSync(a.at("x")).mode & 0o7777, 0o750);
    await a.request(() => ["empty", "x", "z"].forEach((path) => fs.rmSync(a.at(path), { recursive: true })));
    assert.deepEqual(await b.request(), {});
    assert.equal(b.member.value("SELECT count(*) FROM chunks"), 0);
  }, isWatched);
}

/** Starts a request whose capture of a large file does not end before `resume` is called. */
async function startStalledRequest(site: Site, action: () => unknown) {
  const [stalled, resumed] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  const { writeLease } = site.node as RunningNode;
  const confirm = writeLease.confirmUnleased.bind(writeLease);
  writeLease.confirmUnleased = (signal) => (stalled.resolve(), resumed.promise.then(() => confirm(signal)));
  const running = site.request(action);
  await stalled.promise;
  return { resume: () => (resumed.resolve(), running) };
}

testPair("a request waits for the earlier files that its body may duplicate", async (a) => {
  const listStored = () => a.member.value("SELECT group_concat(path ORDER BY path) FROM files");
  const upload = await startStalledRequest(a, () => (a.write("large", "x".repeat(6 * 2 ** 20)), a.write("small", "")));
  const afterCopy = a.request(undefined, 6 * 2 ** 20).then(listStored);
  const afterSmall = await a.request().then(listStored);
  await upload.resume();
  assert.deepEqual([afterSmall, await afterCopy], ["uploads/small", "uploads/large,uploads/small"]);
});

testPair("a renamed large file keeps its old name until the new one is stored", async (a) => {
  await a.request(() => a.write("old", "x".repeat(6 * 2 ** 20)));
  const rename = await startStalledRequest(a, () => fs.renameSync(a.at("old"), a.at("new")));
  await a.request();
  const stored = a.member.value("SELECT group_concat(path) FROM files");
  await rename.resume();
  assert.equal(stored, "uploads/old");
});

testPair("a request waits for its own files, but not for an earlier request's large one", async (a, b) => {
  const upload = await startStalledRequest(a, () => a.write("large", "x".repeat(6 * 2 ** 20)));
  await a.request(() => a.write("empty", ""));
  assert.equal(a.member.value("SELECT group_concat(path) FROM files"), "uploads/empty");
  await upload.resume();
  assert.equal((await b.request()).large?.length, 6 * 2 ** 20);
});

testPair("a scan computes the same fingerprint as a capture", async (a) => {
  await a.request(() => a.write("file", "text"));
  assert.equal(fingerprintOf(readFileStatus(a.at("file"))!), fingerprintOf(fs.lstatSync(a.at("file"))));
  assert.equal(readFileStatus(a.at("missing")), undefined);
});

testPair("a file that is written outside a request arrives, and is not published again", async (a, b) => {
  a.write("thumbnail", "small");
  await until(() => fs.existsSync(b.at("thumbnail")));
  await b.mirror.close();
  await b.start();
  await b.mirror.flush(signal);
  assert.equal(b.member.value("SELECT substr(version, 1, 12) FROM files"), a.node.id.slice(0, 12));
});

testPair("changes from while Marmot was stopped are published, but replace no newer version", async (a, b) => {
  await a.request(() => ["kept", "deleted", "edited", "both"].forEach((path) => a.write(path, "old")));
  await a.mirror.close();
  fs.rmSync(a.at("deleted"));
  for (const path of ["edited", "both", "new", ".marmot-partial-1"]) a.write(path, "offline");
  await b.request(() => b.write("both", "confirmed"));
  await a.start();
  await a.mirror.flush(signal);
  for (const site of [a, b]) {
    assert.deepEqual(await site.request(), { kept: "old", edited: "offline", both: "confirmed", new: "offline" });
  }
  assert.deepEqual(Object.values(readTree(join(a.folder, "displaced-files"))), ["offline"]);
});

testPair("a missing, empty or replaced directory is refilled and deletes nothing", async (a, b) => {
  const files = await a.request(() => ["one", "sub/two"].forEach((path) => a.write(path, path)));
  const remove = (path = "") => fs.rmSync(b.at(path), { recursive: true });
  let moves = 0;
  const replace = () => (fs.renameSync(b.at(), `${b.at()}.${moves++}`), b.write("one", "stale"));
  const recreate = () => (remove(), fs.mkdirSync(b.at()));
  await b.request();
  for (const lose of [remove, recreate, replace, () => remove("sub/two"), () => (remove("one"), remove("sub"))]) {
    await b.mirror.close();
    lose();
    await b.start();
    await b.mirror.flush(signal);
    assert.deepEqual([await b.request(), await a.request()], [files, files], `${lose}`);
  }
  for (const lose of [remove, recreate, replace]) {
    assert.deepEqual([await b.request(lose), await a.request()], [files, files], `${lose}`);
  }
});

testPair("a volume that is rolled back or copied neither deletes nor revives files", async (a, b) => {
  const files = await b.request(() => ["old", "new", "edited"].forEach((path) => b.write(path, "today")));
  await b.mirror.close();
  fs.rmSync(b.at("new"));
  b.write("edited", "yesterday");
  // A ctime cannot be set back, so move the recorded ones ahead.
  queryDatabase(
    join(b.folder, "placed-files.db"),
    "UPDATE placed SET fingerprint = fingerprint || 0 WHERE path <> 'uploads/old'",
  );
  await b.start();
  await b.mirror.flush(signal);
  assert.deepEqual([await b.request(), await a.request()], [files, files]);

  await b.mirror.close();
  fs.renameSync(b.at(), `${b.at()}.old`);
  fs.cpSync(`${b.at()}.old`, b.at(), { recursive: true });
  const remaining = await a.request(() => fs.rmSync(a.at("old")));
  await b.node.withWriteLease(() => b.start());
  await b.mirror.flush(signal);
  assert.deepEqual([await b.request(), await a.request()], [remaining, remaining]);
});

testPair("a new, empty database imports the files instead of deleting them", async (a, b) => {
  await a.request(() => a.write("one", "1"));
  await a.mirror.close();
  a.member.app.exec("DELETE FROM files");
  await a.start("f".repeat(32));
  await a.mirror.flush(signal);
  assert.deepEqual(await b.request(), { one: "1" });
});

testPair("links, databases and oversized files stay local", async (a, b) => {
  await a.request(() => ["main", "main-wal", "main-marmot/key", "cache.sqlite3", "x/a.db"].map((p) => a.write(p, "")));
  fs.symlinkSync(a.member.path, a.at("link"));
  await a.reports(/^uploads\/link is not replicated: links/);
  fs.rmSync(a.at("link"));
  a.write("video\x1b", "");
  fs.truncateSync(a.at("video\x1b"), MAX_FILE_BYTES + 1);
  await a.reports(/^uploads\/video\\u001b is not replicated: it is larger than 2 GiB/);
  assert.deepEqual(await b.request(), { "x/a.db": "" });
  fs.rmSync(a.at("video\x1b"));
  await until(() => a.node.problems.active.length === 0);
});

testPair("no received path leaves the directory, and no incomplete file appears", async (a, b) => {
  const outside = join(b.folder, "outside");
  fs.mkdirSync(outside);
  fs.symlinkSync(outside, b.at("link"));
  await a.mirror.close();
  const insert = a.member.app.prepare("INSERT INTO files VALUES (?, 'v', ?, ?, 420, 0)");
  const paths = ["uploads/../outside/a", `${outside}/b`, "uploads/link/c", "uploads/main-wal", "uploads", "outside/d"];
  for (const path of [...paths, "uploads/valid"]) insert.run(path, 0, createHash("sha256").digest("hex"));
  insert.run("uploads/incomplete", 1, createHash("sha256").update("x").digest("hex"));
  await b.reports(/\(and 6 more\) cannot be written/);
  assert.deepEqual([readTree(outside), await b.request()], [{}, { valid: "" }]);
  assert.deepEqual(b.node.status().stops, []);
  await b.request(() => b.write("incomplete", "again"));
  assert.equal(b.member.value("SELECT size FROM files WHERE path = 'uploads/incomplete'"), 5);
});

testPair("concurrent versions of a file never mix", async (a, b) => {
  const versions = ["a".repeat(300_000), "b".repeat(200_000)];
  await Promise.all([a, b].map((site, index) => (site.write("f", versions[index]!), site.mirror.captureChanges())));
  await Promise.all([a.node.settled(), b.node.settled()]);
  const { f } = await a.request();
  assert.ok(versions.includes(f!) && f === (await b.request()).f);
});

testPair("directories that cannot be told apart or hold Marmot's data are rejected", async (a, b) => {
  await a.request(() => a.write("file", ""));
  assert.throws(() => new Directories([a.at(), b.at()], []), /same name/);
  assert.throws(() => new Directories([a.at(), a.at("sub")], []), /overlaps/);
  assert.throws(() => new Directories([a.at("file")], []), /Name a directory/);
  assert.throws(() => new Directories([a.at("main-marmot")], [a.at("main")]), /own data/);
});
