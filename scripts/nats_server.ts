/**
 * Provides the pinned nats-server and prints its path. It uses an existing installation if possible, then tries the
 * official release (verified by digest), and finally builds it with Go.
 *
 *     deno run --allow-all scripts/nats_server.ts [PATH]
 */
import { execFile } from "node:child_process";
import { createHash } from "node:crypto";
import { chmod, copyFile, mkdir, mkdtemp, readdir, readFile, rename, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, dirname, join } from "node:path";
import { arch, argv, env, platform, stderr, stdout } from "node:process";
import { promisify } from "node:util";
import {
  findNatsServer,
  getCachedNatsServerPath,
  NATS_SERVER_VERSION,
  type NatsServerBinary,
  readNatsServerVersion,
} from "../src/broker/server/find_binary.ts";
import { readGoBuildInfo } from "./build/go_build_info.ts";

const CONNECT_TIMEOUT_MS = 5_000;
const DOWNLOAD_TIMEOUT_MS = 120_000;
const BUILD_TIMEOUT_MS = 600_000;
const RELEASES = "https://github.com/nats-io/nats-server/releases/download";
const MODULE = "github.com/nats-io/nats-server/v2";

interface Release {
  readonly file: string;
  readonly sha256: string;
}

/** A target platform, as named by node:process and by Go. */
export interface Machine {
  readonly platform: string;
  readonly arch: string;
  readonly go: { readonly os: string; readonly arch: string };
}

/** Specifies which nats-server to install and its destination path. */
interface InstallRequest {
  readonly target: string;
  /** Undefined for this machine. */
  readonly machine?: Machine;
  readonly log: (line: string) => void;
}

/**
 * The official archives of NATS_SERVER_VERSION. Platforms without an entry are never downloaded. Add only digests of
 * real release files, such as those in the Dockerfiles of nats-io/nats-docker.
 */
const OFFICIAL_RELEASES: Readonly<Record<string, Release>> = {
  "linux-x64": {
    file: `nats-server-v${NATS_SERVER_VERSION}-linux-amd64.tar.gz`,
    sha256: "464f118a8aecf293e405514c1ab2c197a5d9209e58e36a5d05ad9577e5ee9b99",
  },
  "linux-arm64": {
    file: `nats-server-v${NATS_SERVER_VERSION}-linux-arm64.tar.gz`,
    sha256: "d86b596f7fb232e3ba297b5fb9d342d72af1e51feb37d9f777e54f3e02906451",
  },
  "linux-arm": {
    file: `nats-server-v${NATS_SERVER_VERSION}-linux-arm7.tar.gz`,
    sha256: "510062f25ee6552d65fd5c3cc8600e62f5c618ba3c2a5364b97a8f6cebea31f6",
  },
};

const run = promisify(execFile);

/**
 * Returns a compatible nats-server, installing one in the user's cache if necessary.
 * @param log Receives progress messages.
 * @throws Error that lists each source tried and suggests a remedy.
 */
export async function ensureNatsServer(
  explicit: string | undefined,
  log: (line: string) => void,
): Promise<NatsServerBinary> {
  const found = await findNatsServer(explicit);
  if (found !== undefined) return found;
  const target = getCachedNatsServerPath();
  if (target === undefined) throw new Error("Cannot cache nats-server: no home directory. Set XDG_CACHE_HOME.");
  let version: string | undefined;
  await fetchNatsServer({ target, log }, async () => (version = await readNatsServerVersion(target)) !== undefined);
  return { path: target, version: version ?? NATS_SERVER_VERSION };
}

/**
 * Returns the path of a statically linked nats-server of exactly the pinned version, for any target platform.
 * @throws Error that lists each source tried and suggests a remedy.
 */
export async function pinnedNatsServer(machine: Machine, log: (line: string) => void): Promise<string> {
  const native = machine.platform === platform && machine.arch === arch;
  const cached = getCachedNatsServerPath();
  if (cached === undefined) throw new Error("Cannot cache nats-server: no home directory. Set XDG_CACHE_HOME.");
  const other = `${dirname(cached)}-${machine.platform}-${machine.arch}`;
  const target = native ? cached : join(other, machine.platform === "win32" ? "nats-server.exe" : "nats-server");
  const isUsable = async () => isPinned(await readFile(target).catch(() => new Uint8Array()), machine);
  if (!await isUsable()) await fetchNatsServer({ target, machine, log }, isUsable);
  return target;
}

function isPinned(program: Uint8Array, { go }: Machine): boolean {
  const info = readGoBuildInfo(program);
  const setting = (name: string) => info?.settings.get(name);
  return info?.modules[0]?.version === `v${NATS_SERVER_VERSION}` && setting("CGO_ENABLED") === "0" &&
    setting("GOOS") === go.os && setting("GOARCH") === go.arch;
}

async function fetchNatsServer(request: InstallRequest, isUsable: () => Promise<boolean>): Promise<void> {
  await mkdir(dirname(request.target), { recursive: true });
  const failures: string[] = [];
  for (const source of [installFromRelease, buildFromSource]) {
    try {
      await source(request);
      if (await isUsable()) return;
      failures.push("the resulting executable has the wrong version or platform");
    } catch (error) {
      failures.push(error instanceof Error ? error.message : String(error));
    }
  }
  throw new Error(
    `Cannot get nats-server ${NATS_SERVER_VERSION}: ${failures.join("; ")}. ` +
      // A build embeds exactly the pinned version, so it accepts no other server.
      `Install Go 1.26 or newer${request.machine === undefined ? ", or put nats-server in PATH," : ""} and try again.`,
  );
}

/** Downloads the official archive and verifies its digest before extracting it. */
async function installFromRelease({ target, machine, log }: InstallRequest): Promise<void> {
  const kind = `${machine?.platform ?? platform}-${machine?.arch ?? arch}`;
  const release = OFFICIAL_RELEASES[kind];
  if (release === undefined) {
    throw new Error(`no official release digest is known for ${kind}, so the download was skipped`);
  }
  const archive = await download(`${RELEASES}/v${NATS_SERVER_VERSION}/${release.file}`);
  const digest = createHash("sha256").update(archive).digest("hex");
  if (digest !== release.sha256) {
    throw new Error(`the download of ${release.file} was discarded because it has the wrong digest ${digest}`);
  }
  log(`Downloaded nats-server ${NATS_SERVER_VERSION} (${release.file}, digest checked)`);
  await withTempDirectory(async (folder) => {
    await writeFile(join(folder, release.file), archive);
    // The tar that comes with Windows can read zip archives. The one in PATH may be Git's GNU tar, which cannot.
    const tar = platform === "win32" ? join(env.SystemRoot ?? "", "System32", "tar.exe") : "tar";
    await run(tar, ["-xf", release.file], { cwd: folder });
    await installAtomically(await findProgram(folder, basename(target)), target);
  });
}

async function download(url: string): Promise<Uint8Array> {
  const abort = new AbortController();
  let timer = setTimeout(() => abort.abort(), CONNECT_TIMEOUT_MS);
  try {
    const response = await fetch(url, { signal: abort.signal });
    clearTimeout(timer);
    if (!response.ok) throw new Error(`HTTP ${response.status}`);
    timer = setTimeout(() => abort.abort(), DOWNLOAD_TIMEOUT_MS);
    return new Uint8Array(await response.arrayBuffer());
  } catch (error) {
    const reason = abort.signal.aborted ? "timed out" : error instanceof Error ? error.message : String(error);
    throw new Error(`the official release could not be downloaded (${reason})`);
  } finally {
    clearTimeout(timer);
  }
}

/** Builds nats-server from the pinned Go module. Go verifies the module's checksum. */
async function buildFromSource({ target, machine, log }: InstallRequest): Promise<void> {
  const modules = await run("go", ["env", "GOMODCACHE"]).then(({ stdout }) => stdout.trim(), () => undefined);
  if (modules === undefined) throw new Error("Go is not installed, so it cannot be built from source");
  log(`Building nats-server ${NATS_SERVER_VERSION} with Go. This takes about a minute and is only needed once…`);
  await withTempDirectory(async (folder) => {
    // Go rejects GOBIN when cross-compiling, so let it install to its default location under GOPATH.
    const goPaths = { GOPATH: folder, GOMODCACHE: modules, GOBIN: "" };
    const { os, arch } = machine?.go ?? { os: "", arch: "" };
    const environment = { ...env, ...goPaths, CGO_ENABLED: "0", GOOS: os, GOARCH: arch, GOFLAGS: env.GOFLAGS ?? "" };
    const build = ["install", "-trimpath", "-ldflags", "-s -w", `${MODULE}@v${NATS_SERVER_VERSION}`];
    await run("go", build, { env: environment, timeout: BUILD_TIMEOUT_MS }).catch((error: unknown) => {
      const text = error instanceof Error ? error.message : String(error);
      throw new Error(`go install failed: ${text.trim().split("\n").slice(-3).join(" ")}`);
    });
    await installAtomically(await findProgram(folder, basename(target)), target);
  });
}

async function withTempDirectory(work: (folder: string) => Promise<void>): Promise<void> {
  const folder = await mkdtemp(join(tmpdir(), "marmot-nats-server-"));
  try {
    await work(folder);
  } finally {
    await rm(folder, { recursive: true, force: true });
  }
}

async function findProgram(folder: string, name: string): Promise<string> {
  const names = await readdir(folder, { recursive: true });
  const program = names.find((path) => basename(path) === name);
  if (program === undefined) throw new Error(`the archive or build output does not contain ${name}`);
  return join(folder, program);
}

/** Installs the file by atomic rename, so concurrent runs never see a partial file or overwrite a running one. */
async function installAtomically(from: string, target: string): Promise<void> {
  const temporary = `${target}.${Math.random().toString(36).slice(2)}`;
  await copyFile(from, temporary);
  await chmod(temporary, 0o755);
  await rename(temporary, target);
}

if (import.meta.main) {
  const binary = await ensureNatsServer(argv[2], (line) => void stderr.write(`${line}\n`));
  stdout.write(`${binary.path}\n`);
}
