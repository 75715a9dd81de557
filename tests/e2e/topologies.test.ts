/** Runs the commands in docs/guides/topologies.md, with one directory standing in for each machine. */
import assert from "node:assert/strict";
import { copyFileSync, mkdirSync, writeFileSync } from "node:fs";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { waitUntil } from "../harness/cluster.ts";
import { blocksOf, readDocument, runLines, startLine } from "../harness/documents.ts";
import { freePort, natsServerProgram } from "../harness/nats.ts";
import { startProgram } from "../harness/process.ts";
import { type TempFolder, tempFolder } from "../harness/tmp.ts";

const GUIDE = readDocument("docs/guides/topologies.md");

/** Returns the lines of each code block in a section of the guide. */
function chapter(heading: string, language?: string): string[][] {
  const [, rest = ""] = GUIDE.split(`## ${heading}\n`);
  return blocksOf(rest.split(/^##+ /m)[0]!, language);
}

/** Creates one directory per machine, with a database in the first, and returns their paths. */
function machines(folder: TempFolder, count: number): string[] {
  const paths = Array.from({ length: count }, (_, place) => folder.file(`machine-${place + 1}`));
  for (const path of paths) mkdirSync(path);
  write(
    paths[0]!,
    "PRAGMA journal_mode = WAL; CREATE TABLE notes(id TEXT PRIMARY KEY); INSERT INTO notes VALUES ('a')",
  );
  return paths;
}

function write(machine: string, sql: string): void {
  const db = new DatabaseSync(join(machine, "app.db"), { timeout: 10_000 });
  db.exec(sql);
  db.close();
}

function notes(machine: string): string {
  const db = new DatabaseSync(join(machine, "app.db"), { readOnly: true, timeout: 10_000 });
  const rows = db.prepare("SELECT id FROM notes ORDER BY id").all();
  db.close();
  return rows.map(({ id }) => id).join(" ");
}

const have = (expected: string, ...paths: readonly string[]) =>
  waitUntil(
    `all machines have the notes ${expected}`,
    () => Promise.resolve(paths.every((path) => notes(path) === expected)),
  );

test("the one-machine, two-machine and edge procedures recover from the loss of the first machine", async () => {
  await using folder = await tempFolder();
  const [first, second, third, fourth] = machines(folder, 4) as [string, string, string, string];
  const inFolder = (line: string) => line.replace("/mnt/backup", folder.path);
  const [start, restore] = chapter("One machine and a backup").map((lines) => lines.map(inFolder)) as [
    string[],
    string[],
  ];
  const [[invite], [join_], alone] = chapter("Two machines") as [[string], [string], string[]];
  const [[inviteMany], [joinAtEdge]] = chapter("Many machines at the edge") as [[string], [string]];
  const door = async () => ["--broker-addr", `127.0.0.1:${await freePort()}`] as const;
  const invited = async (line: string, from: string, to: string) => {
    const [flag, address] = await door();
    await runLines([line.replace(" >", ` --address ${address} ${flag} ${address} >`)], from);
    copyFileSync(join(from, "invitation"), join(to, "invitation"));
  };

  await runLines(start.slice(0, -1), first);
  await using one = await startLine(start.at(-1)!, first);
  await one.waitFor(/snapshot stored/, { timeoutMs: 60_000 });
  await invited(invite, first, second);
  await using two = await startLine(join_, second, ...await door());
  write(first, "INSERT INTO notes VALUES ('b')");
  await have("a b", first, second);

  await one.kill();
  // The broker exits shortly after Marmot and also deletes files, so the removal may need retries.
  await rm(first, { recursive: true, force: true, maxRetries: 5, retryDelay: 50 });
  write(second, "INSERT INTO notes VALUES ('c')");
  await two.stop();
  await runLines(alone.slice(0, -1), second);
  await using _again = await startLine(alone.at(-1)!, second);
  await invited(inviteMany, second, third);
  await using _third = await startLine(joinAtEdge, third);
  write(third, "INSERT INTO notes VALUES ('d')");
  await have("a b c d", second, third);

  await runLines(restore.slice(0, -1), fourth);
  assert.match(notes(fourth), /^a/);
  await using _fourth = await startLine(restore.at(-1)!, fourth);
});

test("the three-machine example uses valid flags and configures both peers", async () => {
  await using folder = await tempFolder();
  writeFileSync(folder.file("cluster-secret"), "0123456789abcdef");
  const [block] = chapter("Three machines") as [string[]];
  const shown = await runLines([...block.slice(0, -1), block.at(-1)!.replace("marmot", "marmot config")], folder.path);
  assert.match(shown, /^cluster_peers = \[ "10\.0\.0\.2:6222", "10\.0\.0\.3:6222" \]/m);
});

test("the example NATS configuration serves regular nodes and leaf nodes", async () => {
  await using folder = await tempFolder();
  const [first, second, edge] = machines(folder, 3) as [string, string, string];
  const [port, leafPort] = [await freePort(), await freePort()];
  const here = (line: string) =>
    line.replaceAll("nats.example:4222", `127.0.0.1:${port}`).replaceAll("nats.example:7422", `127.0.0.1:${leafPort}`);
  const [settings] = chapter("External NATS servers", "") as [string[]];
  const text = settings.join("\n").replace("0.0.0.0:4222", `127.0.0.1:${port}`)
    .replace("0.0.0.0:7422", `127.0.0.1:${leafPort}`).replace("/var/lib/nats", folder.file("store"));
  writeFileSync(folder.file("nats.conf"), text);
  await using server = await startProgram([await natsServerProgram(), "-c", folder.file("nats.conf")]);
  await server.waitFor(/Server is ready/);
  const [, password = ""] = /password: "(.*)"/.exec(text)!;
  for (const machine of [first, second]) writeFileSync(join(machine, "nats.password"), password, { mode: 0o600 });

  const [[clone, start]] = chapter("External NATS servers") as [[string, string]];
  await using _first = await startLine(here(start), first);
  await runLines([here(clone)], second);
  await using _second = await startLine(here(start), second);
  await runLines([`marmot clone app.db ${join(edge, "app.db")}`], first);
  const [options] = chapter("Leaf nodes", "toml") as [string[]];
  writeFileSync(join(edge, "edge.toml"), options.map(here).join("\n"), { mode: 0o600 });
  const [[atEdge]] = chapter("Leaf nodes") as [[string]];
  await using _edge = await startLine(atEdge, edge);
  write(second, "INSERT INTO notes VALUES ('b')");
  write(edge, "INSERT INTO notes VALUES ('c')");
  await have("a b c", first, second, edge);
});
