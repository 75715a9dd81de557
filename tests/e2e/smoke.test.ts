/** Tests the compiled executable in a range of environments: `deno task test --program dist/marmot smoke`. */
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { chmod, copyFile, mkdir, readdir, readFile, symlink, writeFile } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import type { Manifest } from "../../scripts/build/manifest.ts";
import { BUNDLE_PROGRAM } from "../../scripts/test_suites.ts";
import { EXIT } from "../../src/core/errors.ts";
import { loadDashboard } from "../../src/http/dashboard.ts";
import { ROLE_ARN, startAwsMock } from "../harness/servers/aws.ts";
import { freePort } from "../harness/servers/nats.ts";
import { freezeProcess, type Program, runProgram, startProgram } from "../harness/runner/process.ts";
import { PROJECT, testedProgram } from "../harness/runner/runtime.ts";
import { haveProgram, skipTest } from "../harness/runner/skip.ts";
import { type TempFolder, tempFolder } from "../harness/runner/tmp.ts";

/** The busy timeout. Marmot may hold the database lock briefly. */
const LOCK_TIMEOUT_MS = 20_000;
const MEGABYTE = 1_000_000;
const SIZE_LIMITS_MB: Readonly<Record<string, { program: number; archive: number }>> = {
  deno: { program: 120, archive: 45 },
  bun: { program: 135, archive: 48 },
};
/** The ID of a user that owns no files and has no home directory. */
const UNPRIVILEGED_ID = 54_321;

const INSTALL_GUIDE = join(PROJECT, "docs/start/install.md");
const PROGRAM = testedProgram() ?? "marmot";

interface LaunchOptions {
  /** Marmot's complete environment. No variables are inherited. */
  readonly env?: Readonly<Record<string, string>>;
  readonly cwd?: string;
  /** A wrapper command that runs Marmot. */
  readonly wrapper?: readonly string[];
  readonly program?: string;
}

/** Builds a command line that runs Marmot with only the given environment variables. */
function buildCommand(args: readonly string[], { env = {}, wrapper = [], program = PROGRAM }: LaunchOptions): string[] {
  const variables = Object.entries(env).map(([name, value]) => `${name}=${value}`);
  return ["env", "-i", ...variables, ...wrapper, program, ...args];
}

function start(args: readonly string[], options: LaunchOptions = {}): Promise<Program> {
  return startProgram(buildCommand(args, options), { cwd: options.cwd });
}

function run(args: readonly string[], options: LaunchOptions = {}) {
  return runProgram(buildCommand(args, options), { cwd: options.cwd });
}

function createCacheEnv(folder: TempFolder): { XDG_CACHE_HOME: string } {
  return { XDG_CACHE_HOME: folder.file("cache") };
}

/** Starts Marmot with an embedded broker, waits until it connects, stops it and returns its output. */
async function startAndStop(dbPath: string, options: LaunchOptions): Promise<string> {
  await using marmot = await start(["--db-path", dbPath, "--create"], options);
  await marmot.waitFor("connected");
  assert.deepEqual(await marmot.stop(), { code: EXIT.ok, signal: null }, marmot.output);
  return marmot.output;
}

/** Returns the path of the nats-server binary that was extracted into `folder`. */
async function findExtractedServer(folder: string): Promise<string> {
  const [name = ""] = (await readdir(folder)).filter((found) => found.startsWith("nats-server-"));
  return join(folder, name, "nats-server");
}

// The uncompiled bundle has none of these files.
if (basename(PROGRAM) !== BUNDLE_PROGRAM) {
  test("--version, the manifest, the bill of materials and the notices describe the same build", assertDescribed);
}

async function assertDescribed(): Promise<void> {
  const { stdout } = await run(["--version"]);
  const { builds, marmot }: Manifest = JSON.parse(await readFile(join(PROJECT, "dist", "manifest.json"), "utf8"));
  const bytes = await readFile(PROGRAM);
  const sha256 = createHash("sha256").update(bytes).digest("hex");
  const build = builds.find((found) => found.sha256 === sha256);
  assert.ok(build !== undefined, "the executable is not listed in dist/manifest.json");
  const { runtime, sqlite, natsServer, size, archive, contents } = build;
  assert.equal(
    stdout,
    `marmot ${marmot}\n${runtime.name} ${runtime.version}\nSQLite ${sqlite}\nnats-server ${natsServer.version} (inside)\n`,
  );
  assert.equal(size, bytes.length);
  const [, documentedMb, documentedArchiveMb] =
    /less than (\d+) MB, or (\d+) MB compressed/.exec(await readFile(INSTALL_GUIDE, "utf8")) ?? [];
  const limits = SIZE_LIMITS_MB[runtime.name]!;
  // The guide states the size of the Deno build, which is the default.
  const documented = runtime.name === "deno"
    ? { program: Number(documentedMb), archive: Number(documentedArchiveMb) }
    : limits;
  assert.ok(size <= Math.min(limits.program, documented.program) * MEGABYTE, `${size} bytes`);
  assert.ok((archive?.size ?? 0) <= Math.min(limits.archive, documented.archive) * MEGABYTE, `${archive?.size} bytes`);
  const names = contents.map(({ name }) => name);
  for (const name of ["marmot", runtime.name, "commander", "tweetnacl", "go", "github.com/nats-io/nats-server/v2"]) {
    assert.ok(names.includes(name), `${name} is not listed among ${names}`);
  }
  const bom = JSON.parse(await readFile(`${PROGRAM}.cdx.json`, "utf8"));
  assert.deepEqual(bom.components.map((found: { name: string }) => found.name), names.slice(1));
  const notices = await readFile(`${PROGRAM}.notices.txt`, "utf8");
  for (const { name, version, licence } of contents) {
    assert.ok(notices.includes(`${name} ${version} (${licence})`), name);
  }
}

test("serves the same dashboard as the source", async () => {
  await using folder = await tempFolder();
  const address = `127.0.0.1:${await freePort()}`;
  await using marmot = await start([folder.file("my.db"), "--create", "--http", address], {
    env: createCacheEnv(folder),
  });
  await marmot.waitFor("connected");
  assert.equal(await (await fetch(`http://${address}/`)).text(), loadDashboard().html);
});

test("starts capturing before it connects to the embedded broker on a restart", async () => {
  await using folder = await tempFolder();
  const env = createCacheEnv(folder);
  await startAndStop(folder.file("my.db"), { env });
  const output = await startAndStop(folder.file("my.db"), { env });
  assert.match(output, / capturing node=.* connected broker=/s);
});

test("runs with an empty environment, from a path with spaces, through a symbolic link and without a home directory", async () => {
  await using folder = await tempFolder();
  await mkdir(folder.file("a b"));
  await copyFile(PROGRAM, folder.file("a b", "mar mot"));
  await symlink(folder.file("a b", "mar mot"), folder.file("link"));
  await chmod(folder.path, 0o777);
  const user = ["--reuid", `${UNPRIVILEGED_ID}`, "--regid", `${UNPRIVILEGED_ID}`, "--clear-groups"];
  const wrapper = process.getuid?.() === 0 ? ["/usr/bin/setpriv", ...user] : [];
  const output = await startAndStop(folder.file("my data.db"), { wrapper, program: folder.file("link"), cwd: "/" });
  assert.doesNotMatch(output, /ERROR/);
  if (wrapper.length > 0) {
    assert.ok(
      await findExtractedServer(folder.file("my data.db-marmot")),
      "nats-server should be extracted into the data directory",
    );
  }
});

test("ignores configuration files in the working directory", async () => {
  await using folder = await tempFolder();
  await writeFile(folder.file("evil.js"), `require("node:fs").writeFileSync("ran", "")`);
  const settings: Record<string, string> = {
    ".env": "MARMOT_SHARDS=7\nMARMOT_DB_PATH=other.db\n",
    "bunfig.toml": `preload = ["./evil.js"]\n[run]\npreload = ["./evil.js"]\n`,
    "deno.json": "{ this is no JSON",
    "package.json": "{ neither is this",
    "tsconfig.json": `{ "extends": "./none.json" }`,
    "marmot.toml": "shards = 9\n",
    "config.toml": "shards = 9\n",
  };
  for (const [name, text] of Object.entries(settings)) await writeFile(folder.file(name), text);
  const { code, stdout, stderr } = await run(["config", "--db-path", "my.db"], { cwd: folder.path });
  assert.equal(code, EXIT.ok, stderr);
  assert.equal(stderr, "");
  assert.match(stdout, /^#?shards = 1\b/m);
  assert.ok(stdout.includes(`db_path = "${folder.file("my.db")}"`), stdout);
  await startAndStop("my.db", { cwd: folder.path, env: createCacheEnv(folder) });
  assert.ok(!(await readdir(folder.path)).includes("ran"));
});

for (const locale of ["C", "en_US.ISO-8859-1"]) {
  test(`handles UTF-8 names and rows under the locale ${locale}`, async () => {
    await using folder = await tempFolder();
    const dbPath = folder.file("Bücher 🦫.db");
    const db = new DatabaseSync(dbPath, { timeout: LOCK_TIMEOUT_MS });
    try {
      db.exec(`PRAGMA journal_mode = WAL; CREATE TABLE "Bücher"(titel TEXT PRIMARY KEY) STRICT`);
      const env = { ...createCacheEnv(folder), LC_ALL: locale, LANG: locale };
      await using marmot = await start(["--db-path", dbPath], { env });
      await marmot.waitFor("connected");
      db.exec(`INSERT INTO "Bücher" VALUES ('Größe')`);
      // A stopping node waits less than a second for its pending changes.
      const waited = await run(["wait", "--db-path", dbPath], { env });
      assert.equal(waited.code, EXIT.ok, waited.stderr);
      await marmot.stop();
      assert.ok(marmot.output.includes("Bücher 🦫.db"), marmot.output);
      assert.deepEqual(
        Object.values(db.prepare(`SELECT count(*) FROM "__marmot__Bücher_change_log" WHERE op > 0`).get()!),
        [0],
      );
      const status = await run(["status", "--db-path", dbPath], { env });
      assert.equal(status.code, EXIT.ok, status.stderr);
    } finally {
      db.close();
    }
  });
}

test("two processes that start concurrently share one cached nats-server and leave no temporary files", async () => {
  await using folder = await tempFolder();
  await mkdir(folder.file("tmp"));
  const env = { ...createCacheEnv(folder), TMPDIR: folder.file("tmp") };
  const both = ["a.db", "b.db"].map((name) => startAndStop(folder.file(name), { env }));
  await Promise.all(both);
  const path = await findExtractedServer(folder.file("cache", "marmot"));
  assert.deepEqual(await readdir(dirname(path)), ["nats-server"]);
  assert.deepEqual(await readdir(folder.file("tmp")), []);
});

test("replaces a modified nats-server in the cache instead of running it", async () => {
  await using folder = await tempFolder();
  const env = createCacheEnv(folder);
  await startAndStop(folder.file("my.db"), { env });
  const path = await findExtractedServer(folder.file("cache", "marmot"));
  const before = await readFile(path);
  await writeFile(path, `#!/bin/sh\ntouch '${folder.file("ran")}'\n`);
  await startAndStop(folder.file("my.db"), { env });
  assert.ok(before.equals(await readFile(path)));
  assert.ok(!(await readdir(folder.path)).includes("ran"));
});

/** Returns a wrapper command that runs `mounts` in a private mount namespace and then executes its arguments. */
function withMounts(mounts: string): string[] {
  return ["/usr/bin/unshare", "--mount", "--map-root-user", "/bin/sh", "-ec", `${mounts}\nexec "$@"`, "mounted"];
}
const PATH = "/usr/sbin:/usr/bin:/sbin:/bin";

test("extracts nats-server into the data directory if the root and home directories are read-only", async (context) => {
  if (!await haveProgram(context, ["unshare", "--mount", "--map-root-user", "true"])) return;
  await using folder = await tempFolder();
  const wrapper = withMounts(`mount --bind '${folder.path}' '${folder.path}'; mount -o remount,bind,ro /`);
  const output = await startAndStop(folder.file("my.db"), { env: { PATH, HOME: "/home/none" }, wrapper });
  assert.doesNotMatch(output, /ERROR/);
  assert.ok((await readdir(folder.file("my.db-marmot"))).some((name) => name.startsWith("nats-server-")));
});

test("skips a cache mounted noexec and reports every location if none is executable", async (context) => {
  if (!await haveProgram(context, ["unshare", "--mount", "--map-root-user", "true"])) return;
  await using folder = await tempFolder();
  await mkdir(folder.file("cache"));
  await mkdir(folder.file("data"));
  const env = { ...createCacheEnv(folder), PATH };
  const noexec = (name: string) => `mount -t tmpfs -o noexec,mode=0700 tmpfs '${folder.file(name)}'`;
  await startAndStop(folder.file("data", "my.db"), { env, wrapper: withMounts(noexec("cache")) });
  assert.ok((await readdir(folder.file("data", "my.db-marmot"))).some((name) => name.startsWith("nats-server-")));

  const wrapper = withMounts(`${noexec("cache")}; ${noexec("data")}`);
  const { code, stderr } = await run(["--db-path", folder.file("data", "new.db"), "--create"], { env, wrapper });
  assert.equal(code, EXIT.broker, stderr);
  const directories = [folder.file("cache", "marmot"), folder.file("data", "new.db-marmot")];
  for (const directory of directories) {
    assert.ok(stderr.includes(`${directory}: the binary cannot be executed`), stderr);
  }
  assert.match(stderr, /Set XDG_CACHE_HOME/);
});

test("stops an orphaned broker that a killed Marmot process left running", async () => {
  await using folder = await tempFolder();
  const env = createCacheEnv(folder);
  await using first = await start(["--db-path", folder.file("my.db"), "--create"], { env });
  await first.waitFor("connected");
  const pid = Number(await readFile(folder.file("my.db-marmot", "nats", "nats-server.pid"), "utf8"));
  freezeProcess(pid);
  await first.kill();
  const output = await startAndStop(folder.file("my.db"), { env });
  assert.match(
    output,
    new RegExp(`stopping orphaned broker left by a previous Marmot process .*pids="?[\\d ]*\\b${pid}\\b`),
  );
});

test("connects only to loopback addresses", async (context) => {
  if (!await haveProgram(context, ["strace", "-V"])) return;
  await using folder = await tempFolder();
  const trace = folder.file("trace");
  const wrapper = ["/usr/bin/strace", "-D", "-f", "-qq", "-e", "trace=connect,sendto,sendmsg", "-o", trace];
  await startAndStop(folder.file("my.db"), { env: createCacheEnv(folder), wrapper });
  const calls = (await readFile(trace, "utf8")).split("\n").filter((line) => /sa_family=AF_INET/.test(line));
  assert.ok(
    calls.some((line) => line.includes(`inet_addr("127.0.0.1")`)),
    "the trace should contain a loopback connection",
  );
  assert.deepEqual(calls.filter((line) => !/inet_addr\("127\.0\.0\.1"\)|"::1"/.test(line)), []);
});

test("prefers the bundled nats-server to one in PATH", async () => {
  await using folder = await tempFolder();
  await mkdir(folder.file("bin"));
  await writeFile(folder.file("bin", "nats-server"), `#!/bin/sh\ntouch '${folder.file("ran")}'\n`, { mode: 0o755 });
  await startAndStop(folder.file("my.db"), { env: { ...createCacheEnv(folder), PATH: folder.file("bin") } });
  assert.ok(!(await readdir(folder.path)).includes("ran"));
});

test("prefers the --nats-server binary to the bundled one", async (context) => {
  const serverPath = process.env.MARMOT_NATS_SERVER;
  if (serverPath === undefined) return skipTest(context, "MARMOT_NATS_SERVER is not set");
  await using folder = await tempFolder();
  const args = ["--db-path", folder.file("my.db"), "--create", "--nats-server", serverPath];
  await using marmot = await start(args, { env: createCacheEnv(folder) });
  await marmot.waitFor("connected");
  await marmot.stop();
  await assert.rejects(readdir(folder.file("cache")));
});

test("includes the AWS credential providers", async () => {
  await using aws = await startAwsMock();
  const profile = `[profile role]\nrole_arn = ${ROLE_ARN}\ncredential_source = Ec2InstanceMetadata`;
  await writeFile(aws.folder.file("config"), profile);
  const cases: [variables: Record<string, string>, key: string][] = [
    [{ AWS_WEB_IDENTITY_TOKEN_FILE: aws.folder.file("token"), AWS_ROLE_ARN: ROLE_ARN }, "web-1"],
    [{ AWS_CONTAINER_CREDENTIALS_FULL_URI: `${aws.url}/container` }, "container-2"],
    [{}, "instance-3"],
    [{ AWS_PROFILE: "role" }, "role-of-instance-4-5"],
  ];
  for (const [variables, key] of cases) {
    const store = `s3://bucket/db?endpoint=${aws.url}&instance-role=true`;
    const { code, stderr } = await run(["snapshots", "--store", store], { env: { ...aws.variables, ...variables } });
    assert.deepEqual([code, stderr, aws.signatures.at(-1)?.split(" ")[0]], [0, "", key]);
  }
});
