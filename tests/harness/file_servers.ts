/** Real servers of files for a test, on loopback: OpenSSH's of SFTP, and Apache's of WebDAV, as Debian has them. */
import { createHash } from "node:crypto";
import { chmodSync, chownSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { userInfo } from "node:os";
import { dirname, join } from "node:path";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { freePort } from "./nats.ts";
import { type Program, runProgram, startProgram } from "./process.ts";
import { type TempFolder, tempFolder } from "./tmp.ts";

/** each is a command that tells whether the server is installed */
export const SFTP_PROGRAM = ["which", "sshd"];
export const WEBDAV_PROGRAM = ["which", "apache2"];
export const WEBDAV_LOGIN = { keyId: "keeper", secret: "of secrets" };

const READY_TIMEOUT_MS = 30_000;
const POLL_MS = 50;
const OPEN_TO_ALL = 0o755;
const WRITTEN_BY_ALL = 0o777;
const PRIVATE = 0o600;
/** as whom the servers run if the test is root: neither likes that */
const NOBODY = { name: "nobody", group: "nogroup", id: 65_534 };

export interface FileServer extends AsyncDisposable {
  readonly port: number;
  /** what it serves */
  readonly folder: string;
  /** address of a store in a folder that is there; `port` is that of something between */
  store(name: string, port?: number): string;
}

export interface SftpServer extends FileServer {
  /** file with the server's key, as clients know it */
  readonly knownHosts: string;
}

const isRoot = process.getuid?.() === 0;

/** `await using server = await startSftp();` */
export async function startSftp(): Promise<SftpServer> {
  const [folder, served] = await servedFolder();
  const [host, client, port] = [folder.file("host"), folder.file("client"), await freePort()];
  for (const file of [host, client]) {
    const { code, stderr } = await runProgram(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", file]);
    if (code !== 0) throw new Error(`ssh-keygen: ${stderr}`);
  }
  if (isRoot) chownSync(host, NOBODY.id, NOBODY.id);
  const knownHosts = folder.file("known_hosts");
  // any port: something may be between
  writeFileSync(knownHosts, `[127.0.0.1]:* ${readFileSync(`${host}.pub`, "utf8")}`);
  const lines = [
    "ListenAddress 127.0.0.1",
    `Port ${port}`,
    `HostKey ${host}`,
    "PidFile none",
    "UsePAM yes",
    "StrictModes no",
    `AuthorizedKeysFile ${client}.pub`,
    "Subsystem sftp internal-sftp",
  ];
  writeFileSync(folder.file("sshd.conf"), `${lines.join("\n")}\n`);
  const as = ["setpriv", "--reuid", NOBODY.name, "--regid", NOBODY.group, "--clear-groups"];
  const command = [await pathOf(SFTP_PROGRAM), "-D", "-e", "-f", folder.file("sshd.conf")];
  const server = await startProgram(isRoot ? [...as, ...command] : command);
  await server.waitFor("Server listening");
  const user = isRoot ? NOBODY.name : userInfo().username;
  const store = (name: string, through = port) =>
    `sftp://${user}@127.0.0.1:${through}${join(served, name)}?key=${client}&known-hosts=${knownHosts}`;
  return { port, folder: served, knownHosts, store, [Symbol.asyncDispose]: ending(server, folder) };
}

const MODULES = [
  "mpm_event",
  "authn_core",
  "authn_file",
  "authz_core",
  "authz_user",
  "auth_basic",
  "dav",
  "dav_fs",
];

/** `await using server = await startWebDav();` */
export async function startWebDav(): Promise<FileServer> {
  const [folder, served] = await servedFolder();
  const port = await freePort();
  const program = await pathOf(WEBDAV_PROGRAM);
  const modules = join(dirname(program), "..", "lib", "apache2", "modules");
  const { keyId, secret } = WEBDAV_LOGIN;
  writeFileSync(folder.file("users"), `${keyId}:{SHA}${createHash("sha1").update(secret).digest("base64")}\n`);
  const lines = [
    `ServerRoot ${folder.path}`,
    "ServerName 127.0.0.1",
    `PidFile ${folder.file("apache.pid")}`,
    `Listen 127.0.0.1:${port}`,
    ...MODULES.map((name) => `LoadModule ${name}_module ${modules}/mod_${name}.so`),
    ...isRoot ? [`User ${NOBODY.name}`, `Group ${NOBODY.group}`] : [],
    `ErrorLog ${folder.file("apache.log")}`,
    `DocumentRoot ${served}`,
    `DavLockDB ${served}/.locks`,
    `<Directory ${served}>`,
    "Dav On",
    "AuthType Basic",
    "AuthName stores",
    `AuthUserFile ${folder.file("users")}`,
    "Require valid-user",
    "</Directory>",
  ];
  writeFileSync(folder.file("apache.conf"), `${lines.join("\n")}\n`);
  // one process, which leaves none behind when it is killed
  const server = await startProgram([program, "-X", "-f", folder.file("apache.conf")]);
  const answers = () => fetch(`http://127.0.0.1:${port}/`).then(() => true, () => false);
  for (const end = performance.now() + READY_TIMEOUT_MS; !await answers();) {
    if (performance.now() > end) throw new Error(`apache2 is not ready in time:\n${server.output}`);
    await sleep(POLL_MS);
  }
  const store = (name: string, through = port) => `webdav://127.0.0.1:${through}/${encodeURI(name)}`;
  return { port, folder: served, store, [Symbol.asyncDispose]: ending(server, folder) };
}

async function servedFolder(): Promise<[TempFolder, string]> {
  const folder = await tempFolder();
  chmodSync(folder.path, OPEN_TO_ALL);
  const served = folder.file("served");
  mkdirSync(served);
  chmodSync(served, WRITTEN_BY_ALL);
  return [folder, served];
}

async function pathOf(which: readonly string[]): Promise<string> {
  return (await runProgram(which)).stdout.trim();
}

function ending(server: Program, folder: TempFolder): () => Promise<void> {
  return async () => {
    await server.stop();
    await folder[Symbol.asyncDispose]();
  };
}

/** Makes a folder that the servers may write to. */
export function serve(server: FileServer, name: string): void {
  const path = join(server.folder, name);
  mkdirSync(path, { recursive: true });
  chmodSync(path, WRITTEN_BY_ALL);
}

/** A file with a host key that is not the server's. */
export function strangeKnownHosts(server: SftpServer, file: string): string {
  const [hosts = "", kind = "", key = ""] = readFileSync(server.knownHosts, "utf8").split(" ");
  const other = key.slice(0, -4) + (key.endsWith("AAAA") ? "BBBB" : "AAAA");
  writeFileSync(file, `${hosts} ${kind} ${other}\n`, { mode: PRIVATE });
  return file;
}
