/** Assembles the dashboard from the files in page/, as one document that loads nothing but /state. */
import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";

export interface DashboardPage {
  readonly html: string;
  /** The Content-Security-Policy, under which only the page's own script can run. */
  readonly policy: string;
}

let page: DashboardPage | undefined;

/** Reads the files on first use. The executables and the npm package keep page/ next to this module. */
export function loadDashboard(): DashboardPage {
  if (page !== undefined) return page;
  // Browsers normalize line endings before they compute the script's digest.
  const read = (name: string) => readFileSync(new URL(`./page/${name}`, import.meta.url), "utf8").replaceAll("\r", "");
  const script = read("dashboard.js");
  const digest = createHash("sha256").update(script).digest("base64");
  return page = {
    html: read("dashboard.html")
      .replace('<link rel="stylesheet" href="dashboard.css">', () => `<style>${read("dashboard.css")}</style>`)
      .replace('<script type="module" src="dashboard.js">', () => `<script type="module">${script}`),
    policy: `default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-${digest}'; connect-src 'self'`,
  };
}
