/** Prepares Wagtail and WordPress sites, and starts them alone, beside a sidecar or under `marmot serve`. */
import { copyFileSync, mkdirSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { runInstalled } from "../../../tests/harness/applications.ts";
import { freePort } from "../../../tests/harness/nats.ts";
import { startProgram } from "../../../tests/harness/process.ts";
import { applicationFile, ensureWagtail, ensureWordPress } from "../../../tests/harness/real_applications/install.ts";
import { copyWordPress } from "../../../tests/harness/real_applications/wordpress.ts";
import { tempFolder } from "../../../tests/harness/tmp.ts";
import type { Run } from "../run.ts";
import type { System } from "../systems.ts";
import { waitUntilWritable } from "./clients.ts";
import { type ServedSite, startSite } from "./served_site.ts";
import { SITE_VARIANTS } from "./variants.ts";

export interface RealSite {
  readonly name: string;
  /** The path of the page that visitors read. */
  readonly page: string;
  /** The database that each deployment starts with. */
  readonly template: string;
  /** Returns the command that serves `app.db` of the working directory, `folder`. */
  command(port: number, folder: string): string[];
}

/** A port, and the process that serves it together with its descendants. */
export interface Server {
  readonly port: number;
  readonly pid: number;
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
    name: isPersistent ? SITE_VARIANTS.persistent : SITE_VARIANTS.wagtail,
    page: "/news/",
    template,
    command: (port) => [
      ...withVariables({ ...env, PERSISTENT_CONNECTIONS: String(isPersistent) }),
      ...[program, ...server, `--bind=127.0.0.1:${port}`],
    ],
  }));
}

export async function prepareWordPress(resources: AsyncDisposableStack, { log }: Run): Promise<RealSite> {
  const installed = await ensureWordPress(log);
  const [program = "", ...settings] = installed.php;
  const folder = resources.use(await tempFolder());
  const [home, template] = [folder.file("wordpress"), folder.file("app.db")];
  await copyWordPress(installed, home);
  const env = { ...installed.env, WORDPRESS_DATABASE: template, WORDPRESS_URL: "http://127.0.0.1" };
  await runInstalled({ program, env }, [...settings, applicationFile("wordpress/setup.php")], { cwd: home });
  mkdirSync(join(home, "issue"));
  await writeFile(join(home, "issue/index.php"), "<?php require '../wp-load.php'; update_option('issue', uniqid());");
  // The site has several ports, and must not redirect to one of them.
  await writeFile(
    join(home, "wp-content/mu-plugins/any_port.php"),
    "<?php remove_action('template_redirect', 'redirect_canonical');",
  );
  return {
    name: SITE_VARIANTS.wordPress,
    page: "/hello-world/",
    template,
    command: (port, folder) => [
      ...withVariables({ ...env, WORDPRESS_DATABASE: join(folder, "app.db") }),
      ...[...installed.php, "-q", "-t", home, "-S", `127.0.0.1:${port}`],
    ],
  };
}

function withVariables(variables: Readonly<Record<string, string>>): string[] {
  return ["env", ...Object.entries(variables).map(([name, value]) => `${name}=${value}`)];
}

function copyData({ template }: RealSite, folder: string): void {
  copyFileSync(template, join(folder, "app.db"));
  mkdirSync(join(folder, "uploads"));
}

export async function startAlone(resources: AsyncDisposableStack, site: RealSite): Promise<Server> {
  const [folder, port] = [resources.use(await tempFolder()).path, await freePort()];
  copyData(site, folder);
  const server = await startProgram(site.command(port, folder), { cwd: folder });
  resources.defer(async () => void await server.stop());
  await waitUntilWritable({ ports: [port], method: "POST" });
  return { port, pid: server.pid };
}

export function startServed(system: System, site: RealSite, nodes: number): Promise<ServedSite> {
  const prepare = (folder: string) => copyData(site, folder);
  return startSite(system, { nodes, flags: ["--files", "uploads"], application: site.command, prepare });
}

export function startBesideSidecar(system: System, site: RealSite, nodes: number): Promise<ServedSite> {
  const prepare = (folder: string) => copyData(site, folder);
  return startSite(system, { nodes, isSidecar: true, flags: ["--wal"], application: site.command, prepare });
}

export function listServers({ nodes }: ServedSite): Server[] {
  return nodes.map(({ port, process }) => ({ port, pid: process.pid }));
}
