/** Runs Gitea on both nodes, and HAProxy with the configuration from the documentation. */
import { copyFile, mkdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import process from "node:process";
import { runInstalled } from "../applications.ts";
import { blocksOf, readDocument } from "../documents.ts";
import { freePort } from "../nats.ts";
import { type Program, startProgram } from "../process.ts";
import { type Deployment, type NodeName, NODES, onBothNodes } from "./deployment.ts";
import { HttpApi, waitUntilServing } from "./http_api.ts";
import { applicationFile, ensureGitea, ensureHaproxy } from "./install.ts";
import type { ScenarioContext } from "./scenario.ts";

export const GITEA_USER = "ada";
const PASSWORD = "marmot-test-password";
const API_PREFIX = "/api/v1";

/** Gitea must not run as root, so a task that runs as root starts it as `nobody`. */
const IS_ROOT = process.getuid?.() === 0;
const DROP_PRIVILEGES = IS_ROOT ? ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"] : [];

export class GiteaServers {
  readonly #running = new Map<NodeName, Program>();

  private constructor(private readonly deployment: Deployment, private readonly ports: Record<NodeName, number>) {}

  /** Lets Gitea create its database, starts Marmot, and then starts Gitea on both nodes. */
  static async start({ deployment, log }: ScenarioContext): Promise<GiteaServers> {
    const servers = new GiteaServers(deployment, { a: await freePort(), b: await freePort() });
    // The cache may be in a home directory that only its owner can read.
    await copyFile(await ensureGitea(log), deployment.folder.file("gitea"));
    for (const node of NODES) await servers.#configure(node);
    await servers.#transferOwnership();
    await servers.#runCommand("migrate");
    const account = ["--username", GITEA_USER, "--password", PASSWORD, "--email", "ada@example.invalid"];
    await servers.#runCommand("admin", "user", "create", "--admin", "--must-change-password=false", ...account);
    // The first start inserts settings, which must exist before the database is cloned.
    await servers.startServer("a");
    await servers.#running.get("a")?.stop();
    await deployment.start();
    await servers.#transferOwnership();
    await onBothNodes((node) => servers.startServer(node));
    return servers;
  }

  api(node: NodeName): HttpApi {
    return HttpApi.withPassword(this.ports[node], API_PREFIX, GITEA_USER, PASSWORD);
  }

  apiWithToken(node: NodeName, token: string): HttpApi {
    return new HttpApi(this.ports[node], API_PREFIX, `token ${token}`);
  }

  anonymousApi(node: NodeName): HttpApi {
    return new HttpApi(this.ports[node], API_PREFIX, "");
  }

  async startServer(node: NodeName): Promise<void> {
    const server = await startProgram(this.#command(node, "web"), this.#options(node));
    this.#running.set(node, this.deployment.own(server));
    await waitUntilServing(server, this.api(node), "/version");
  }

  async killServer(node: NodeName): Promise<void> {
    await this.#running.get(node)?.kill();
  }

  /** Starts HAProxy in front of both servers. */
  async startProxy(log: (line: string) => void): Promise<{ api: HttpApi; haproxy: Program }> {
    const { program, env } = await ensureHaproxy(log);
    const port = await freePort();
    const [lines = []] = blocksOf(readDocument("docs/guides/applications.md"), "haproxy");
    const ports: Record<string, number> = { "127.0.0.1": port, "10.0.0.1": this.ports.a, "10.0.0.2": this.ports.b };
    const config = lines.join("\n").replace(/(\S*):\d+/g, (address, host: string) => {
      if (ports[host] === undefined) throw new Error(`Cannot map ${address} in the HAProxy example to a test server.`);
      return `127.0.0.1:${ports[host]}`;
    });
    const file = this.deployment.folder.file("haproxy.cfg");
    await writeFile(file, `${config}\n`);
    const haproxy = this.deployment.own(await startProgram([program, "-db", "-f", file], { env }));
    const api = HttpApi.withPassword(port, API_PREFIX, GITEA_USER, PASSWORD);
    await waitUntilServing(haproxy, api, "/version");
    return { api, haproxy };
  }

  async #configure(node: NodeName): Promise<void> {
    const config = (await readFile(applicationFile("gitea/app.ini"), "utf8"))
      .replaceAll("@PORT@", String(this.ports[node]))
      .replace("@DATABASE@", this.deployment.database(node))
      .replace("@REPOSITORIES@", this.deployment.folder.file("repositories"));
    await mkdir(this.#home(node));
    await writeFile(join(this.#home(node), "app.ini"), config);
  }

  /** Leaves Marmot's data directories with their owner. */
  async #transferOwnership(): Promise<void> {
    if (!IS_ROOT) return;
    const files = [this.deployment.folder.path, "-name", "*-marmot", "-prune", "-o"];
    await runInstalled({ program: "find", env: {} }, [...files, "-exec", "chown", "nobody:nogroup", "{}", "+"]);
  }

  async #runCommand(...args: string[]): Promise<void> {
    const [program = "", ...rest] = this.#command("a", ...args);
    await runInstalled({ program, env: {} }, rest, this.#options("a"));
  }

  #command(node: NodeName, ...args: string[]): string[] {
    const paths = ["--work-path", this.#home(node), "--config", join(this.#home(node), "app.ini")];
    return [...DROP_PRIVILEGES, this.deployment.folder.file("gitea"), ...paths, ...args];
  }

  #options(node: NodeName): { cwd: string; env: Record<string, string> } {
    return { cwd: this.#home(node), env: { HOME: this.#home(node) } };
  }

  #home(node: NodeName): string {
    return this.deployment.folder.file(`gitea-${node}`);
  }
}
