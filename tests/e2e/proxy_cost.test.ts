/** Guards the cost of a read through the proxy with counts of system calls, which the machine's load cannot move. */
import assert from "node:assert/strict";
import { mkdirSync, readFileSync } from "node:fs";
import { basename } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { BUNDLE_PROGRAM } from "../../scripts/test_suites.ts";
import { waitUntil } from "../harness/processes/cluster.ts";
import { freePort } from "../harness/servers/nats.ts";
import { startProgram } from "../harness/runner/process.ts";
import { Peer, request } from "../harness/observers/raw_http.ts";
import { marmotCommand, scriptCommand } from "../harness/runner/runtime.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const SCHEMA = "PRAGMA journal_mode = WAL; CREATE TABLE issue(number INTEGER PRIMARY KEY, title TEXT)";
/** With the database of the uploads, one more call for each would exceed the limit. */
const DATABASES = ["app.db", "cache.db", "queue.db"];
const READS = 40;
/** Receiving and sending both messages, and two looks at inotify. A runtime may also find each socket empty once. */
const MAX_CALLS = 8;
/** The event loop's own calls depend on timing. */
const EVENT_LOOP = /^\d+ +epoll_|\[(eventfd|timerfd)\]|^\d+ +(mmap|<\.\.\.)/;
const PATH_LOOKUP = /^\d+ +\w*(stat|open|access|readlink|add_watch)\w*\(/;
/** The runtime occasionally reads its memory use. The trace has such a file as a path, or as a descriptor's name. */
const KERNEL_FILE = /["<]\/(proc|sys)\//;
/** A timer sends the proxy's counts, regardless of the number of reads. */
const MESSAGE_TO_NODE = /\\"call\\":\\"(?!report)/;
/** The same timer loads the learned routes. */
const ROUTES_FILE = /write-routes\.txt/;
/** The broker and the application need no trace, but the bundle's script starts Marmot itself with `exec`. */
const DETACH = basename(marmotCommand()[0]!) === BUNDLE_PROGRAM ? [] : ["--detach-on=execve"];

/** Returns the calls of the proxy's thread for each read of a batch except the last, whose end is unknown. */
function listCallsPerRead(trace: string, batch: number): string[][] {
  const lines = trace.split("\n");
  const sending = new RegExp(`^\\d+ +(send|write).*GET \\S+ HTTP/1.1\\\\r\\\\nBatch: ${batch}\\\\r`);
  const thread = lines.find((line) => sending.test(line))!.split(" ", 1)[0];
  const reads: string[][] = [];
  for (const line of lines.filter((line) => line.startsWith(`${thread} `) && !EVENT_LOOP.test(line))) {
    if (sending.test(line)) reads.push([]);
    reads.at(-1)?.push(line);
  }
  return reads.slice(0, -1);
}

test("a read of a quiet site looks up no path, asks the node nothing and makes no call per database", async (context) => {
  if (!await haveProgram(context, ["strace", "-V"])) return;
  await using folder = await tempFolder();
  mkdirSync(folder.file("uploads"));
  for (const name of DATABASES) {
    using db = new DatabaseSync(folder.file(name));
    db.exec(SCHEMA);
  }
  const [port, target, broker] = [await freePort(), await freePort(), await freePort()];
  await using stack = new AsyncDisposableStack();
  const marmot = await startProgram([
    ...["strace", "-D", "-f", "-qq", "-y", "-s64", ...DETACH, "--trace=%file,%desc,%net", "-o", "trace"],
    ...[...marmotCommand(), "serve", ...DATABASES, "--files=uploads", `--broker-addr=127.0.0.1:${broker}`],
    ...[`--proxy=127.0.0.1:${port}`, `--proxy-target=http://127.0.0.1:${target}`, "--"],
    ...[...scriptCommand("tests/harness/applications/issue_tracker.ts"), "app.db", String(target)],
  ], { cwd: folder.path });
  stack.defer(async () => void await marmot.stop());
  await marmot.waitFor(/tracker \d+ is listening/);
  const { head } = await request(port, "POST /new", "the title");
  const [location, cookie] = [/^location: (.*)/im, /^Set-Cookie: (.*?);/m].map((field) => field.exec(head)![1]);
  using client = await Peer.connect(port);

  let batch = 0;
  for (const fields of ["", `Cookie: ${cookie}\r\n`]) {
    let reads: string[][] = [];
    // The node is not quiet until it has finished with the write.
    await waitUntil("a batch of reads needs no message to the node", async () => {
      batch++;
      for (let count = 0; count <= READS; count++) {
        await client.send(`GET ${location} HTTP/1.1\r\nBatch: ${batch}\r\nHost: a\r\n${fields}\r\n`);
        await client.receive("the title");
      }
      reads = listCallsPerRead(readFileSync(folder.file("trace"), "utf8"), batch);
      return !reads.flat().some((call) => MESSAGE_TO_NODE.test(call));
    });
    assert.equal(reads.length, READS);
    assert.deepEqual(
      reads.flat().filter((call) => PATH_LOOKUP.test(call) && !KERNEL_FILE.test(call) && !ROUTES_FILE.test(call)),
      [],
    );
    const median = reads.toSorted((a, b) => a.length - b.length)[READS / 2]!;
    assert.ok(median.length <= MAX_CALLS, median.join("\n"));
  }
  assert.match(readFileSync(folder.file("trace"), "utf8"), MESSAGE_TO_NODE, "the trace shows the write's messages");
});
