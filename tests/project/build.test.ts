/** Tests the parts of the build that select a target, validate an executable, list its components and pack it. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { readdir, readFile, writeFile } from "node:fs/promises";
import { arch, execPath, platform } from "node:process";
import { test } from "node:test";
import { writeArchive } from "../../scripts/build/archive.ts";
import type { Component } from "../../scripts/build/contents.ts";
import { readGoBuildInfo } from "../../scripts/build/go_build_info.ts";
import { checkExecutable } from "../../scripts/build/inspect.ts";
import { renderBillOfMaterials, renderNotices } from "../../scripts/build/manifest.ts";
import { findTarget, TARGETS } from "../../scripts/build/targets.ts";
import { natsServerProgram } from "../harness/servers/nats.ts";
import { runProgram } from "../harness/runner/process.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { tempFolder } from "../harness/runner/tmp.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { quoteShellWord } from "../../src/core/format.ts";
import { getCacheDirectory } from "../../src/broker/server/find_binary.ts";
import { runCheck } from "../../scripts/build/check.ts";
import { listArchiveContents } from "../../scripts/build/archive_contents.ts";
import { buildWithFallback, createCompileError } from "../../scripts/build/compile.ts";

function createComponent(name: string, licence: string, text: string): Component {
  return { name, version: "1.0", licence, purl: `pkg:generic/${name}@1.0`, text };
}

test("reads the modules and build settings of a Go program, and returns undefined for other programs", async () => {
  const info = readGoBuildInfo(await readFile(await natsServerProgram()));
  assert.ok(info !== undefined);
  assert.match(info.go, /^go1\.\d+/);
  const [server, ...modules] = info.modules;
  assert.equal(server?.path, "github.com/nats-io/nats-server/v2");
  assert.ok(
    modules.some(({ path, version }) => path === "github.com/nats-io/nkeys" && /^v\d+\.\d+\.\d+$/.test(version)),
  );
  assert.equal(info.settings.get("GOOS"), platform === "win32" ? "windows" : platform);
  assert.equal(readGoBuildInfo(Buffer.from("#!/bin/sh\n")), undefined);
});

test("rejects an executable that is built for another platform or lacks its nats-server", async () => {
  const program = await readFile(execPath);
  const natsServer = program.subarray(1_000, 2_000);
  const embeddedDigest = program.subarray(2_000, 2_064).toString("latin1");
  const check = (target: string, content = natsServer) => () =>
    checkExecutable(program, findTarget(target), content, { sha256: embeddedDigest });
  const native = TARGETS.find((target) => target.platform === platform && target.arch === arch && !target.musl)!;
  for (const { name } of TARGETS.filter((target) => target !== native)) {
    assert.throws(check(name), /it is (elf|macho|pe) for machine|its loader is/, name);
  }
  assert.throws(
    check(native.name, Buffer.from("no such bytes are in any runtime: 7b0b1ac3")),
    /does not contain the complete nats-server/,
  );
  assert.throws(
    () => checkExecutable(program, native, natsServer, { sha256: "no digest at all: 7b0b1ac3" }),
    /does not contain the digest of its nats-server/,
  );
  assert.throws(
    () => checkExecutable(Buffer.alloc(4_096), native, natsServer, { sha256: "" }),
    /it is not an executable/,
  );
});

test("the error for an unknown target lists the valid targets", () => {
  assert.throws(() => findTarget("amiga"), /Cannot build for amiga: .* linux-x64, .*, windows-x64\.$/);
  assert.equal(findTarget(undefined).arch, arch);
});

test("the notices contain each licence text once, and the bill of materials lists every dependency", () => {
  const components = [
    createComponent("marmot", "MIT", "the MIT licence\r\n"),
    createComponent("other", "MIT", "the MIT licence\n"),
    createComponent("third", "ISC", "x"),
  ];
  const text = renderNotices(components);
  assert.equal(text.split("the MIT licence").length, 2);
  assert.match(text, /^marmot 1\.0 \(MIT\)\nother 1\.0 \(MIT\)\n\nthe MIT licence\n/m);
  const bom = JSON.parse(renderBillOfMaterials({ file: "marmot", size: 1, sha256: "abc" }, components));
  assert.equal(bom.specVersion, "1.6");
  assert.deepEqual(bom.metadata.component.hashes, [{ alg: "SHA-256", content: "abc" }]);
  assert.deepEqual(bom.components.map((found: { purl: string }) => found.purl), [
    "pkg:generic/other@1.0",
    "pkg:generic/third@1.0",
  ]);
  assert.deepEqual(bom.components[1].licenses, [{ expression: "ISC" }]);
});

for (const [extension, reader] of [["zip", "zipfile"], ["tar.gz", "tarfile"]]) {
  test(`Python's ${reader} module extracts the original files from a .${extension} archive`, async (context) => {
    if (!await haveProgram(context, ["python3", "--version"])) return;
    await using folder = await tempFolder();
    const contents = new Map([
      ["marmot.exe", randomBytes(300_000)],
      ["Bücher.txt", Buffer.from("a line that compresses well\n".repeat(1_000))],
      ["empty", Buffer.alloc(0)],
    ]);
    for (const [name, content] of contents) await writeFile(folder.file(name), content);
    const archive = folder.file(`release.${extension}`);
    await writeArchive(archive, "release", new Map(contents.keys().map((name) => [`docs/${name}`, folder.file(name)])));
    const { code, stderr } = await runProgram(["python3", "-m", reader!, "-e", archive, folder.file("extracted")]);
    assert.equal(code, 0, stderr);
    for (const [name, content] of contents) {
      assert.ok(content.equals(await readFile(folder.file("extracted", "release", "docs", name))), name);
    }
  });
}

test("a failed download of Deno's runtime is reported with its cause and another command", () => {
  const stderr = "error: Writing denort\n\nCaused by:\n    0: error sending request\n    1: dns error\n\n" +
    "Stack backtrace:\n   0: <unknown>\n";
  const { message } = createCompileError({ name: "deno", version: "2.9.6" }, stderr);
  assert.match(message, /downloaded \(dns error\).*\n {2}npx -y deno@2\.9\.6 task build --runtime bun$/s);
  assert.doesNotMatch(message, /backtrace/);
});

test("the build falls back to Bun if no runtime was chosen and Deno cannot download its own", async () => {
  const lines: string[] = [];
  const build = (chosen: "deno" | undefined, stderr: string) => {
    const error = createCompileError({ name: "deno", version: "2.9.6" }, stderr);
    const compile = (name: string) => name === "deno" ? Promise.reject(error) : Promise.resolve(name);
    return buildWithFallback(chosen, compile, (line) => lines.push(line));
  };
  await assert.rejects(build("deno", "dns error"), /could not be downloaded/);
  await assert.rejects(build(undefined, "No space left on device"), /No space left/);
  assert.equal(await build(undefined, "dns error"), "bun");
  assert.match(lines.join("\n"), /^Deno cannot download its runtime \(dns error\)\. Building with Bun \S+ instead\.$/);
});

test("an executable that starts but cannot join fails a chosen runtime, and makes the plain build use Bun", async () => {
  await using folder = await tempFolder();
  const program = folder.file("marmot");
  const script = `#!/bin/sh
pwd > ${quoteShellWord(folder.file("used-folder"))}
case "$*" in *--join*) echo "the snapshot is damaged" >&2; exit 3 ;; esac
export MARMOT_NATS_SERVER=${quoteShellWord(await natsServerProgram())}
export XDG_CACHE_HOME=${quoteShellWord(getCacheDirectory()!)}
exec ${marmotCommand().map(quoteShellWord).join(" ")} "$@"
`;
  await writeFile(program, script, { mode: 0o755 });
  const checking = runCheck(program, "deno 1.0");
  const lines: string[] = [];
  const build = (chosen: "deno" | undefined) =>
    buildWithFallback(chosen, (name) => name === "deno" ? checking : Promise.resolve(name), (line) => lines.push(line));
  await assert.rejects(build("deno"), /Cannot build with deno 1\.0: .* the second node ended with exit code 3/);
  assert.equal(await build(undefined), "bun");
  assert.match(lines.join("\n"), /the snapshot is damaged\nDeno's executable does not work .* Building with Bun/);
  assert.deepEqual((await readdir(folder.path)).sort(), ["marmot", "used-folder"]);
  assert.ok(!existsSync((await readFile(folder.file("used-folder"), "utf8")).trim()));
});

test("every archive has the check", () => {
  for (const { platform } of TARGETS) assert.ok(listArchiveContents(platform).has("packaging/check.mjs"));
});
