/** Runs a command for each database of a site, and combines the reports. */
import { basename } from "node:path";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { completeError } from "../../core/suggested_commands.ts";
import { selectStarted, type SiteDatabase, toLabel } from "../../state/site_file.ts";
import { type CommandContext, withDatabasePath } from "./context.ts";
import type { Report } from "./output.ts";

export interface NamedReport extends Report {
  readonly name: string;
}

/** Reports on the named database first, and then on the site's others. */
export async function forWholeSite(...args: Parameters<typeof collectReports>): Promise<Report> {
  return combineReports(await collectReports(...args));
}

/** The named database is listed first but processed last, so that its snapshot follows those of the others. */
export async function collectReports<R extends Report>(
  context: CommandContext,
  run: (context: CommandContext) => Promise<R>,
  { isConcurrent = false, skipsOwnDatabases = false } = {},
): Promise<(NamedReport | NamedReport & R)[]> {
  const { dbPath } = context.effective.config;
  const databases = dbPath === undefined ? [] : listDatabases(context, skipsOwnDatabases);
  if (databases.length < 2) return [{ ...await run(context), name: basename(dbPath ?? "") }];
  const reports: Promise<NamedReport>[] = [];
  for (const { name, dbPath } of databases.toReversed()) {
    const running = run(withDatabasePath(context, dbPath));
    reports.unshift(reportFailure(name, running.catch((error) => Promise.reject(completeError(error, { dbPath })))));
    if (!isConcurrent) await reports[0];
  }
  return await Promise.all(reports);
}

function listDatabases({ dbPath, site }: CommandContext, skipsOwnDatabases: boolean): SiteDatabase[] {
  const { main, named } = site;
  const others = selectStarted(site).filter(({ kind, name }) =>
    name !== named?.name && !(skipsOwnDatabases && kind === "files")
  );
  return [
    ...named ? [{ ...named, dbPath }] : [],
    { kind: "application", name: basename(main), dbPath: main },
    ...others,
  ];
}

/** Turns an error into a report, so that one database does not hide what has happened to the others. */
export async function reportFailure(name: string, running: Promise<Report>): Promise<NamedReport> {
  try {
    return { ...await running, name };
  } catch (error) {
    if (!(error instanceof MarmotError)) throw error;
    return describeFailure(name, error);
  }
}

export function describeFailure(name: string, { message, exitCode }: MarmotError): NamedReport {
  return { name, text: message, json: { error: message }, jsonWarning: `marmot: ${message}`, exitCode };
}

/** The first report keeps its place in the JSON, so that scripts continue to work when a site gains a database. */
export function combineReports(reports: readonly NamedReport[]): Report {
  const [first, ...others] = reports;
  if (others.length === 0) return first!;
  const databases = others.map(({ name, json }) => ({ name, ...json }));
  const isBrief = reports.every(({ text }) => !text.includes("\n"));
  const sections = reports.map(({ name, text }) =>
    isBrief ? `${toLabel(name)}: ${text}` : `== ${toLabel(name)} ==\n${text.trimEnd()}\n`
  );
  return {
    text: sections.join("\n"),
    json: { ...first!.json, databases },
    notes: [...new Set(reports.flatMap(({ notes = [] }) => notes))],
    jsonWarning: reports.flatMap(({ jsonWarning }) => jsonWarning ?? []).join("\n") || undefined,
    exitCode: reports.find(({ exitCode }) => exitCode)?.exitCode ?? EXIT.ok,
  };
}
