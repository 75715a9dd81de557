/** Uses Redmine's REST API on both nodes, including the join tables that have no primary key. */
import { copyFile, mkdir, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { blocksOf, readDocument } from "../documents.ts";
import { freePort } from "../nats.ts";
import { startProgram } from "../process.ts";
import { type NodeName, onBothNodes } from "./deployment.ts";
import { HttpApi, HttpError, waitUntilServing } from "./http_api.ts";
import { applicationFile, ensureRedmine } from "./install.ts";
import type { Fact, Ledger } from "./ledger.ts";
import { type Observation, repeat, type Scenario, type ScenarioContext } from "./scenario.ts";

const ISSUES_PER_PHASE = 3;
/** These IDs come from Redmine's default data and setup.rb. */
const [ADMIN_ID, CUSTOM_FIELD_ID, URGENT_PRIORITY_ID] = [1, 1, 4];
const COMMON = { application: "Redmine", warnings: { duplicate_numbers: ["issues", "projects"] } } as const;

export const REDMINE_SCENARIOS: readonly Scenario[] = [
  {
    ...COMMON,
    name: "redmine",
    setup: "Both nodes write; one node creates projects",
    supported: true,
    run: (context) => useRedmine(context, ["b"]),
  },
  {
    ...COMMON,
    name: "redmine-projects-on-both",
    setup: "Both nodes also create projects",
    supported: false,
    run: (context) => useRedmine(context, ["a", "b"]),
  },
];

interface Project {
  readonly id: number;
  readonly name: string;
}

interface Issue {
  readonly id: number;
  readonly subject: string;
  readonly project: Project;
  readonly priority: { readonly id: number };
  readonly custom_fields: readonly { readonly value: string | null }[];
  readonly journals: readonly { readonly notes: string }[];
}

async function useRedmine(context: ScenarioContext, projectNodes: readonly NodeName[]): Promise<Observation> {
  const { deployment, ledger } = context;
  const { version, apis } = await startRedmine(context);
  const workload = new Workload(apis, ledger);
  await workload.createProject("b", "main");
  await deployment.settle();
  const shared = await workload.createIssue("a", "main");
  await deployment.settle();

  const runPhase = () =>
    onBothNodes((node) =>
      repeat(ISSUES_PER_PHASE, async () => {
        const id = await workload.createIssue(node, "main");
        await workload.addNote(node, shared);
        await workload.logTime(node, id);
      })
    );
  await runPhase();
  await deployment.outage("b", async () => {
    await runPhase();
    // Node b's edit arrives last and must not undo node a's edit to another field.
    await workload.renameIssue("a", shared);
    await workload.raisePriority("b", shared);
    await workload.createGroup("b");
    for (const node of projectNodes) {
      await workload.createProject(node, `project-${node}`);
      await workload.createIssue(node, `project-${node}`);
    }
  });
  // Node a can create this issue only if it has received the new project's trackers, which are in a join table.
  await workload.createIssue("a", "project-b");
  await workload.createProject("b", "project-b-child", "project-b");
  await workload.createIssue("b", "project-b-child");
  await runPhase();
  await deployment.settle();

  const facts = await onBothNodes((node) => readFacts(apis[node]));
  return { version, facts, anomalies: { "issues listed in the wrong project": await countMisplacedIssues(apis.a) } };
}

async function startRedmine({ deployment, log }: ScenarioContext) {
  const { home, template, createInstance } = await ensureRedmine(log);
  await copyFile(template, deployment.database("a"));
  await deployment.start();
  const initializers = deployment.folder.file("initializers");
  const [recipe = []] = blocksOf(readDocument("docs/guides/applications.md"), "ruby");
  await mkdir(initializers);
  await writeFile(join(initializers, "sqlite_immediate.rb"), recipe.join("\n"));
  const [a, b] = await onBothNodes(async (node) => {
    const ruby = await createInstance(deployment.folder.file(`redmine-${node}`), deployment.database(node));
    const port = await freePort();
    const command = [ruby.program, applicationFile("redmine/server.rb"), String(port), initializers];
    const server = deployment.own(await startProgram(command, { cwd: home, env: ruby.env }));
    const api = HttpApi.withPassword(port, "", "admin", "marmot-test-password");
    await waitUntilServing(server, api, "/projects.json");
    return { api, version: (await server.waitFor(/^Redmine (\d+\.\d+\.\d+)/m))[1]! };
  });
  return { version: a.version, apis: { a: a.api, b: b.api } };
}

/** Each method performs one write and records it in the ledger. */
class Workload {
  #count = 0;

  constructor(private readonly apis: Record<NodeName, HttpApi>, private readonly ledger: Ledger) {}

  async createProject(node: NodeName, name: string, parent?: string): Promise<void> {
    const api = this.apis[node];
    const parentId = (await list<Project>(api, "projects")).find((project) => project.name === parent)?.id;
    await api.request("POST", "/projects.json", { project: { name, identifier: name, parent_id: parentId } });
    this.ledger.acknowledge(`project ${name} exists`);
  }

  async createIssue(node: NodeName, project: string): Promise<number> {
    const label = this.#nextLabel(node);
    const { issue: { id } } = await this.apis[node].request<{ issue: Issue }>("POST", "/issues.json", {
      issue: { project_id: project, subject: label, custom_fields: [{ id: CUSTOM_FIELD_ID, value: label }] },
    });
    this.ledger.acknowledge(`issue ${id} is in ${project} with customer ${label}`);
    return id;
  }

  async addNote(node: NodeName, id: number): Promise<void> {
    const notes = this.#nextLabel(node);
    await this.#updateIssue(node, id, { notes }, `issue ${id} has note ${notes}`);
  }

  async renameIssue(node: NodeName, id: number): Promise<void> {
    const subject = this.#nextLabel(node);
    await this.#updateIssue(node, id, { subject }, `issue ${id} has subject ${subject}`);
  }

  async raisePriority(node: NodeName, id: number): Promise<void> {
    const fact = `issue ${id} has priority ${URGENT_PRIORITY_ID}`;
    await this.#updateIssue(node, id, { priority_id: URGENT_PRIORITY_ID }, fact);
  }

  async logTime(node: NodeName, id: number): Promise<void> {
    const comments = this.#nextLabel(node);
    const { time_entry_activities: [activity] } = await this.apis[node].request<
      { time_entry_activities: { id: number }[] }
    >("GET", "/enumerations/time_entry_activities.json");
    const entry = { issue_id: id, hours: 1, activity_id: activity?.id, comments };
    await this.apis[node].request("POST", "/time_entries.json", { time_entry: entry });
    this.ledger.acknowledge(`issue ${id} has time entry ${comments}`);
  }

  async createGroup(node: NodeName): Promise<void> {
    const name = this.#nextLabel(node);
    await this.apis[node].request("POST", "/groups.json", { group: { name, user_ids: [ADMIN_ID] } });
    this.ledger.acknowledge(`the administrator is in group ${name}`);
  }

  async #updateIssue(node: NodeName, id: number, issue: Record<string, unknown>, fact: Fact): Promise<void> {
    await this.ledger.retry(() => this.apis[node].request("PUT", `/issues/${id}.json`, { issue }), isEditConflict);
    this.ledger.acknowledge(fact);
  }

  #nextLabel(node: NodeName): string {
    return `${node}${++this.#count}`;
  }
}

/** Redmine's optimistic locking rejects an update if the issue changes during the request, as it does on one server. */
function isEditConflict(error: unknown): boolean {
  return error instanceof HttpError && error.status === 422 && error.body === '{"errors":[]}';
}

async function list<T>(api: HttpApi, kind: string, query = ""): Promise<T[]> {
  return (await api.request<Record<string, T[]>>("GET", `/${kind}.json?limit=100${query}`))[kind] ?? [];
}

async function readFacts(api: HttpApi): Promise<Fact[]> {
  const facts = (await list<Project>(api, "projects")).map(({ name }) => `project ${name} exists`);
  for (const { id } of await list<Issue>(api, "issues")) {
    const { issue } = await api.request<{ issue: Issue }>("GET", `/issues/${id}.json?include=journals`);
    facts.push(
      `issue ${id} is in ${issue.project.name} with customer ${issue.custom_fields[0]?.value}`,
      `issue ${id} has subject ${issue.subject}`,
      `issue ${id} has priority ${issue.priority.id}`,
      ...issue.journals.map(({ notes }) => `issue ${id} has note ${notes}`),
    );
  }
  const entries = await list<{ issue: { id: number }; comments: string }>(api, "time_entries");
  const { user } = await api.request<{ user: { groups: { name: string }[] } }>(
    "GET",
    `/users/${ADMIN_ID}.json?include=groups`,
  );
  return [
    ...facts,
    ...entries.map(({ issue, comments }) => `issue ${issue.id} has time entry ${comments}`),
    ...user.groups.map(({ name }) => `the administrator is in group ${name}`),
  ];
}

/** A project must list only its own issues and those of its subprojects, whose names start with its name. */
async function countMisplacedIssues(api: HttpApi): Promise<number> {
  let count = 0;
  for (const { name } of await list<Project>(api, "projects")) {
    const issues = await list<Issue>(api, "issues", `&project_id=${name}`);
    count += issues.filter(({ project }) => !project.name.startsWith(name)).length;
  }
  return count;
}
