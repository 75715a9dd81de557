/** Prepares a Wagtail site, and starts it without Marmot. */
import { copyFileSync } from "node:fs";
import { freePort } from "../../../tests/harness/servers/nats.ts";
import { startProgram } from "../../../tests/harness/runner/process.ts";
import { ensureWagtail } from "../../../tests/harness/real_applications/install.ts";
import { tempFolder } from "../../../tests/harness/runner/tmp.ts";
import type { Run } from "../run.ts";
import { waitUntilWritable } from "./clients.ts";
import type { Server, WebApplication } from "./served_site.ts";

export interface RealSite extends WebApplication {
  readonly name: string;
  readonly isPersistent: boolean;
  /** The path of the page that visitors read. */
  readonly page: string;
}

/** Returns the site with Django's default of one connection per request, and with persistent connections. */
export async function prepareWagtail({ log }: Run): Promise<RealSite[]> {
  const { program, env, template } = await ensureWagtail(log);
  const server = [
    "-m",
    "gunicorn",
    "--preload",
    "--no-control-socket",
    "--workers=2",
    "django.core.wsgi:get_wsgi_application()",
  ];
  return [false, true].map((isPersistent) => ({
    name: isPersistent ? "persistent connections" : "a connection per request",
    isPersistent,
    page: "/news/",
    createDatabase: (path) => copyFileSync(template, path),
    command: (port) => [
      ...withVariables({ ...env, PERSISTENT_CONNECTIONS: String(isPersistent) }),
      ...[program, ...server, `--bind=127.0.0.1:${port}`],
    ],
  }));
}

function withVariables(variables: Readonly<Record<string, string>>): string[] {
  return ["env", ...Object.entries(variables).map(([name, value]) => `${name}=${value}`)];
}

export async function startAlone(resources: AsyncDisposableStack, site: RealSite): Promise<Server> {
  const [folder, port] = [resources.use(await tempFolder()), await freePort()];
  const database = folder.file("app.db");
  site.createDatabase(database);
  const server = await startProgram(site.command(port), { cwd: folder.path });
  resources.defer(async () => void await server.stop());
  await waitUntilWritable({ ports: [port], method: "POST" });
  return { port, pid: server.pid, database };
}
