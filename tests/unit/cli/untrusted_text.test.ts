/** Tests that secrets stay out of messages, and that names stay text on a terminal and in a shell. */
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { test } from "node:test";
import fc from "fast-check";
import { readText } from "../../../src/runtime/files.ts";
import { loadConfig } from "../../../src/config/load.ts";
import { describeConfig, printConfig } from "../../../src/config/print.ts";
import { alignColumns, escapeText, joinLines, quoteShellWord, quoteWindowsWord } from "../../../src/core/format.ts";
import { hasPassword, redactMessage } from "../../../src/core/redaction.ts";
import { readPem } from "../../../src/nats/credentials.ts";
import { createLog } from "../../../src/runtime/logger.ts";
import { runProgram } from "../../harness/runner/process.ts";
import { haveProgram } from "../../harness/runner/skip.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const SEEDED = { seed: 1, numRuns: 300 };
const CONTROL = /[^\P{Cc}\n\t]|[\u202a-\u202e\u2066-\u2069]/u;
const join = (parts: readonly string[]) =>
  fc.array(fc.constantFrom(...parts), { maxLength: 8 }).map((all) => all.join(""));
const names = join([..."a =~*?[]{}$`'\"\\!#;&|<>()^%\n\t\r\x1b\x7f\x9b\u202e\u2066é😀"]);

/** Returns everything that `marmot config` can print for one variable. */
function showConfig(name: string, value: string): string {
  try {
    const effective = loadConfig({ flags: {}, variables: { [name]: value }, directory: "/" });
    return printConfig(effective) + JSON.stringify(describeConfig(effective));
  } catch (error) {
    return String(error);
  }
}

test("no part of a password in an address is printed, whether or not the address is valid", () => {
  const addresses: [name: string, template: string][] = [
    ["MARMOT_NATS_URL", "nats://user:PASSWORD@host:4222"],
    ["MARMOT_NATS_URL", "nats://one,tls://user:PASSWORD@[::1]"],
    ["MARMOT_LEAF_URL", "nats-leaf://user:PASSWORD@hub"],
    ["MARMOT_STORE", "s3://key:PASSWORD@bucket/prefix"],
    ["MARMOT_STORE", "webdavs://me@example.com:PASSWORD@host/path"],
    ["MARMOT_STORE", "s3://bucket?endpoint=http://user:PASSWORD@host"],
    ["MARMOT_SHARDS", "nats://user:PASSWORD@host"],
  ];
  fc.assert(
    fc.property(join([...'/#,?:@%&=[] "\\', "://", "80", "geheim"]), (middle) => {
      for (const [name, template] of addresses) {
        const address = template.replace("PASSWORD", () => `geheim${middle}geheim`);
        assert.doesNotMatch(showConfig(name, address), /geheim/, address);
      }
    }),
    SEEDED,
  );
});

test("a password that starts with digits and a slash is hidden", () => {
  const withoutPath = [
    ...["nats", "tls", "marmot", "wss", "s3"].map((scheme) => `${scheme}://user:PASSWORD@host`),
    "s3://bucket?endpoint=https://user:PASSWORD@host",
  ];
  const withPath = ["webdav", "webdavs", "sftp", "https"].map((scheme) => `${scheme}://user:PASSWORD@host/path`);
  fc.assert(
    fc.property(fc.nat(200_000), join([...'/#,?:@%&=[]"\\', "://", "80"]), (digits, middle) => {
      for (const template of [...withoutPath, ...withPath]) {
        const address = template.replace("PASSWORD", () => `${digits}/geheim${middle}geheim`);
        const settings = ["MARMOT_NATS_URL", "MARMOT_STORE", "MARMOT_SHARDS"].map((name) => showConfig(name, address));
        assert.doesNotMatch(settings.join() + redactMessage(`Invalid URL: '${address}'`), /geheim|user:/, address);
      }
    }),
    { ...SEEDED, numRuns: 50 },
  );
});

test("a comma in a password or token is refused, although it leaves valid addresses", () => {
  for (const name of ["MARMOT_NATS_URL", "MARMOT_LEAF_URL", "MARMOT_CLUSTER_PEERS"]) {
    for (const secret of ["user:123,geheim", "user:123,geheim,geheim", "geheim,geheim", "geheim:123,geheim:geheim"]) {
      const shown = showConfig(name, `nats://${secret}@host`);
      assert.match(shown, /Write a comma in a password or token as %2C/);
      assert.doesNotMatch(shown, /geheim|123/);
    }
  }
  for (const list of ["nats://user:1%2C2@a", "a:1,nats://user:1%2C2@b", "user:1%2C2@a,user:1%2C2@b"]) {
    const { config } = loadConfig({ flags: { natsUrl: [list] }, variables: {}, directory: "/" });
    assert.equal(config.natsPassword, "1,2");
  }
});

test("an address with a user, a port or an escaped @ in its path has no password", () => {
  const addresses = [
    "sftp://me@[::1]:22/srv/me%40home?key=a%40b",
    "webdavs://me@example.com@cloud:8443/files/me%40example.com",
    "s3://bucket/a@b?endpoint=http://minio:9000",
    "/backup/a:b@c",
    "webdav://cloud:8080/files/me%40example.com",
    "https://cloud/files/me@example.com",
    "nats://host:4222/",
    "s3://bucket/a@b?endpoint=http://minio:9000/",
  ];
  assert.deepEqual(addresses.filter(hasPassword), []);
  assert.equal(hasPassword("s3://key:12/ab@bucket"), true);
});

test("messages lose passwords and invitations, and nothing else", () => {
  assert.equal(
    redactMessage("Invalid URL: 'http://u:a/b@host/x', not nats://host:4222 or me@host. marmot-invitation-eyJhIj-_x"),
    "Invalid URL: 'http://host/x', not nats://host:4222 or me@host. marmot-invitation-...",
  );
});

test("reports and logs contain no control characters, and escaped JSON keeps its value", () => {
  fc.assert(
    fc.property(names, (name) => {
      let logged = "";
      for (const format of ["text", "json"] as const) {
        createLog({ format, level: "info", colors: false, write: (line) => logged += line }).info(name, { name });
      }
      const json = escapeText(JSON.stringify(name));
      const lines = joinLines([name, ...alignColumns([[name, name]])]);
      assert.doesNotMatch(logged + json + lines, CONTROL);
      assert.equal(JSON.parse(json), name);
      assert.equal(lines.split("\n").length, 2);
    }),
    SEEDED,
  );
});

for (const shell of ["bash", "zsh"]) {
  test(`${shell} reads a quoted word back unchanged`, async (context) => {
    if (!await haveProgram(context, [shell, "--version"])) return;
    const words = ["=total", ...fc.sample(names, SEEDED)];
    const line = `printf '%s\\0' ${words.map(quoteShellWord).join(" ")}`;
    assert.equal(joinLines([line]), line);
    const { stdout, stderr } = await runProgram([shell, "-c", line]);
    assert.deepEqual(stdout.split("\0").slice(0, -1), words, stderr);
  });
}

test("on Windows, a word gets the double quotes that PowerShell and cmd share", () => {
  const words = ["C:\\shop\\app.db", "C:\\Till 1\\app.db", "C:\\Till 1\\", "it's", "a&b", "a,b", "5%", ""];
  assert.deepEqual(
    words.map(quoteWindowsWord),
    ["C:\\shop\\app.db", '"C:\\Till 1\\app.db"', '"C:\\Till 1\\\\"', '"it\'s"', '"a&b"', '"a,b"', '"5%"', '""'],
  );
});

test("on Windows, no character of a word can end its quotes or be expanded", () => {
  const escape = /\$\(\[char\](\d+)\)/g;
  for (const word of fc.sample(names, SEEDED).map((name) => `\u201d${name}.`)) {
    const quoted = quoteWindowsWord(word);
    assert.equal(joinLines([quoted]), quoted);
    assert.match(quoted.replace(escape, ""), /^"[^"$`%\u201d]*%?[^"$`%\u201d]*"$/);
    assert.equal(quoted.slice(1, -1).replace(escape, (_, code) => String.fromCharCode(Number(code))), word);
  }
});

test("a file that an option names is read only up to a limit", async () => {
  await using folder = await tempFolder();
  const path = folder.file("large");
  writeFileSync(path, "a".repeat(1024 * 1024));
  assert.equal(readText(path, "--config").length, 1024 * 1024);
  writeFileSync(path, "a", { flag: "a" });
  assert.throws(() => readText(path, "--config"), /larger than 1 MiB\. Check the path given with --config/);
  assert.throws(
    () => readPem(path, "--nats-ca", "CERTIFICATE"),
    /larger than 1 MiB\. Check the path given with --nats-ca/,
  );
});
