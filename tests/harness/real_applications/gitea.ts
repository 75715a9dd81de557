/** Uses Gitea's API through an outage and a failover, with and without a proxy that sends writes to one node. */
import { waitUntil } from "../cluster.ts";
import { type NodeName, NODES, onBothNodes } from "./deployment.ts";
import { GITEA_USER, GiteaServers } from "./gitea_servers.ts";
import { type HttpApi, HttpError } from "./http_api.ts";
import type { Fact, Ledger } from "./ledger.ts";
import { type Observation, repeat, type Scenario, type ScenarioContext } from "./scenario.ts";

const ISSUES_PER_PHASE = 4;
const PAGE_SIZE = 50;
const REPOSITORY = `/repos/${GITEA_USER}/project`;
const STAR = `/user/starred/${GITEA_USER}/project`;
const TOKENS = `/users/${GITEA_USER}/tokens`;
const COMMON = { application: "Gitea", warnings: { contended_unique: ["issue"] } } as const;
const WITH_LOST_ISSUES = { ...COMMON, warnings: { ...COMMON.warnings, lost_records: ["issue"] } } as const;

export const GITEA_SCENARIOS: readonly Scenario[] = [
  {
    ...COMMON,
    name: "gitea",
    setup: "A proxy sends writes to one node, with failover",
    supported: true,
    run: runBehindProxy,
  },
  {
    ...WITH_LOST_ISSUES,
    name: "gitea-early-failover",
    setup: "The proxy fails over before the last writes have replicated",
    supported: false,
    run: failOverDuringOutage,
  },
  {
    ...WITH_LOST_ISSUES,
    name: "gitea-no-proxy",
    setup: "Both nodes create issues",
    supported: false,
    run: writeOnBothNodes,
  },
];

async function runBehindProxy(context: ScenarioContext): Promise<Observation> {
  const { deployment, ledger, log } = context;
  const { servers, workload } = await prepare(context);
  const { api: proxy, haproxy } = await servers.startProxy(log);
  const runPhase = () => Promise.all([workload.discuss(proxy), workload.discuss(proxy)]);
  await runPhase();

  const token = await workload.createToken(proxy);
  await deployment.outage("b", async () => {
    await workload.revokeToken(proxy, token);
    await workload.makePrivate(proxy);
    // Node b has seen neither change. Even a read updates the token's row there, and the two writes, which bypass the
    // proxy, update the repository's row.
    await servers.apiWithToken("b", token.sha1).request("GET", "/user");
    await workload.star(servers.api("b"));
    await workload.describeRepository(servers.api("b"));
    await runPhase();
  });

  // Gitea crashes under load on node a. Clients retry until the proxy has switched to node b.
  const before = ledger.acknowledged;
  const retry = () => ledger.retry(() => workload.createIssue(proxy), isGatewayError);
  await Promise.all([
    repeat(ISSUES_PER_PHASE, retry),
    repeat(ISSUES_PER_PHASE, retry),
    waitUntil("a write is acknowledged", () => Promise.resolve(ledger.acknowledged > before))
      .then(() => servers.killServer("a")),
  ]);
  await haproxy.waitFor("writer/a is DOWN");
  await deployment.node("a").kill();
  await runPhase();

  // Gitea returns before Marmot does. A proxy that switched back now would reuse issue numbers.
  await servers.startServer("a");
  await haproxy.waitFor("writer/a is UP");
  await runPhase();
  await deployment.node("a").start();
  await runPhase();
  return await observe(context, servers, [token]);
}

function isGatewayError(error: unknown): boolean {
  return error instanceof HttpError && [502, 503].includes(error.status);
}

async function failOverDuringOutage(context: ScenarioContext): Promise<Observation> {
  const { servers, workload } = await prepare(context);
  const { api: proxy, haproxy } = await servers.startProxy(context.log);
  await workload.discuss(proxy);
  await context.deployment.outage("a", async () => {
    await workload.createIssue(proxy);
    await servers.killServer("a");
    await haproxy.waitFor("writer/a is DOWN");
    await workload.discuss(proxy);
  });
  await servers.startServer("a");
  // The issue counter must not have fallen back to node a's value, or Gitea could never create an issue again.
  await workload.discuss(proxy);
  return await observe(context, servers);
}

async function writeOnBothNodes(context: ScenarioContext): Promise<Observation> {
  const { deployment } = context;
  const { servers, workload } = await prepare(context);
  await workload.createIssue(servers.api("a"));
  await deployment.outage("b", async () => {
    await onBothNodes((node) => repeat(ISSUES_PER_PHASE, () => workload.createIssue(servers.api(node))));
    await workload.discuss(servers.api("a"));
  });
  // Node b's lower issue counter arrived last. Both nodes must still be able to create issues.
  for (const node of NODES) {
    await workload.createIssue(servers.api(node));
    await deployment.settle();
  }
  return await observe(context, servers);
}

async function prepare(context: ScenarioContext): Promise<{ servers: GiteaServers; workload: Workload }> {
  const { deployment, ledger } = context;
  const servers = await GiteaServers.start(context);
  await deployment.marmot("a", "merge", "issue_index", "--max", "max_index");
  await servers.api("a").request("POST", "/user/repos", { name: "project" });
  await deployment.settle();
  return { servers, workload: new Workload(ledger) };
}

interface Token {
  readonly id: number;
  readonly sha1: string;
}

/** Performs writes and records them in the ledger. */
class Workload {
  #count = 0;

  constructor(private readonly ledger: Ledger) {}

  /** Creates several issues, and comments on and closes each one. */
  discuss(api: HttpApi): Promise<void> {
    return repeat(ISSUES_PER_PHASE, async () => {
      const { number, title } = await this.createIssue(api);
      const body = `comment-${++this.#count}`;
      await this.#write(api, "POST", `${REPOSITORY}/issues/${number}/comments`, { body });
      this.ledger.acknowledge(`issue ${number} has ${body}`);
      await this.#write(api, "PATCH", `${REPOSITORY}/issues/${number}`, { state: "closed" });
      this.ledger.acknowledge(`${title} is closed`);
    });
  }

  async createIssue(api: HttpApi): Promise<{ number: number; title: string }> {
    const title = `title-${++this.#count}`;
    const { number } = await this.#write<{ number: number }>(api, "POST", `${REPOSITORY}/issues`, { title });
    this.ledger.acknowledge(`issue ${number} has ${title}`);
    return { number, title };
  }

  createToken(api: HttpApi): Promise<Token> {
    return this.#write<Token>(api, "POST", TOKENS, { name: "automation", scopes: ["read:user"] });
  }

  async revokeToken(api: HttpApi, { id }: Token): Promise<void> {
    await this.#write(api, "DELETE", `${TOKENS}/${id}`);
    this.ledger.acknowledge(`token ${id} gets status 401`);
  }

  async makePrivate(api: HttpApi): Promise<void> {
    await this.#write(api, "PATCH", REPOSITORY, { private: true });
    this.ledger.acknowledge("the repository is private", "an anonymous request gets status 404");
  }

  async describeRepository(api: HttpApi): Promise<void> {
    const description = `description-${++this.#count}`;
    await this.#write(api, "PATCH", REPOSITORY, { description });
    this.ledger.acknowledge(`the repository has ${description}`);
  }

  async star(api: HttpApi): Promise<void> {
    await this.#write(api, "PUT", STAR);
    this.ledger.acknowledge("the star gets status 204");
  }

  /** Gitea's connections share one cache, and a write occasionally fails despite the busy timeout. */
  async #write<T>(api: HttpApi, method: string, path: string, body?: unknown): Promise<T> {
    let response: T | undefined;
    await this.ledger.retry(
      async () => response = await api.request<T>(method, path, body),
      (error) => error instanceof HttpError && error.status === 500 && error.body.includes("database is locked"),
    );
    return response as T;
  }
}

async function observe(
  { deployment }: ScenarioContext,
  servers: GiteaServers,
  tokens: readonly Token[] = [],
): Promise<Observation> {
  await deployment.settle();
  const { version } = await servers.api("a").request<{ version: string }>("GET", "/version");
  return { version, facts: await onBothNodes((node) => readFacts(servers, node, tokens)) };
}

async function readFacts(servers: GiteaServers, node: NodeName, tokens: readonly Token[]): Promise<Fact[]> {
  const api = servers.api(node);
  const repository = await api.request<{ private: boolean; description: string }>("GET", REPOSITORY);
  const issues = await list<{ number: number; title: string; state: string }>(api, "issues?state=all&");
  const comments = await list<{ issue_url: string; body: string }>(api, "issues/comments?");
  const facts = [
    `the repository is ${repository.private ? "private" : "public"}`,
    `the repository has ${repository.description}`,
    `an anonymous request gets status ${await servers.anonymousApi(node).status(REPOSITORY)}`,
    `the star gets status ${await api.status(STAR)}`,
    ...issues.flatMap(({ number, title, state }) => [`issue ${number} has ${title}`, `${title} is ${state}`]),
    ...comments.map(({ issue_url, body }) => `issue ${issue_url.split("/").at(-1)} has ${body}`),
  ];
  for (const { id, sha1 } of tokens) {
    facts.push(`token ${id} gets status ${await servers.apiWithToken(node, sha1).status("/user")}`);
  }
  return facts;
}

/** @param query a path below the repository, ending with "?" or "&" */
async function list<T>(api: HttpApi, query: string): Promise<T[]> {
  const all: T[] = [];
  for (let page = 1;; page++) {
    const items = await api.request<T[]>("GET", `${REPOSITORY}/${query}limit=${PAGE_SIZE}&page=${page}`);
    all.push(...items);
    if (items.length < PAGE_SIZE) return all;
  }
}
