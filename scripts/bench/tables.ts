/** Formats benchmark results: detailed Markdown tables for the terminal, and rounded columns for the documentation. */
import { type Cost, type FigureName, FIGURES, median, type Result } from "./results.ts";

const SHARE_DIGITS = 1;
const SIGNIFICANT_DIGITS = 3;
const BYTES_PER_KB = 1_000;
/** Rounds differ too much for more digits to be meaningful in the documentation. */
const DOCUMENTED_DIGITS = 2;

/** A column of a table in the documentation. */
export interface Column {
  readonly heading: string;
  cell(result: Result): string;
}

export function figureColumn(heading: string, name: FigureName): Column {
  return { heading, cell: (result) => roundedFigure(result, name) ?? "" };
}

/** Shows a throughput, followed by its ratio to bare SQLite. */
export function rateColumn(heading: string, rate: FigureName, ratio: FigureName): Column {
  return { heading, cell: (result) => `${roundedFigure(result, rate)} (${roundedFigure(result, ratio)})` };
}

/** Shows the median CPU time of one process per 1,000 rows. */
export function cpuColumn(heading: string, processName: string): Column {
  return {
    heading,
    cell: ({ costs }) => rounded(median(costs.map(({ cpu }) => cpu[processName] ?? NaN)) * 1000, "ms"),
  };
}

/** Shows the highest peak memory of any node in any round. */
export function nodeMemoryColumn(heading: string): Column {
  const peaks = ({ peakMemory }: Cost) =>
    Object.entries(peakMemory).flatMap(([name, megabytes]) => name.startsWith("node") ? [megabytes] : []);
  return { heading, cell: ({ costs }) => rounded(Math.max(...costs.flatMap(peaks)), "MB") };
}

/** Formats the median of a figure for the documentation. Returns undefined if the figure was not measured. */
export function roundedFigure({ figures }: Result, name: FigureName): string | undefined {
  const values = figures[name];
  return values === undefined ? undefined : rounded(median(values), FIGURES[name].unit);
}

function rounded(value: number, unit: string): string {
  const digits = (number: number) => number.toLocaleString("en-US", { maximumSignificantDigits: DOCUMENTED_DIGITS });
  if (unit.startsWith("share")) return `${digits(value * 100)}%`;
  return unit === "rows/s" ? digits(value) : `${digits(value)} ${unit}`;
}

export function speedTable(results: readonly Result[]): string {
  const measured = (name: FigureName) => results.some(({ figures }) => figures[name] !== undefined);
  const names = (Object.keys(FIGURES) as FigureName[]).filter(measured);
  const columns = names.filter((name) => !names.some((other) => ratioOf(other) === name));
  const heads = columns.map((name) => {
    const rate = ratioOf(name);
    return rate === undefined ? `${FIGURES[name].title}, ${unitShown(FIGURES[name].unit)}` : FIGURES[rate].title;
  });
  const withRows = results.some(({ rows }) => rows > 0);
  const lines = results.map(({ variant, system, rows, figures, failures }) => [
    variant + (failures.length === 0 ? "" : ` (${failures.length} rounds failed: ${failures[0]})`),
    system,
    ...(withRows ? [count(rows)] : []),
    ...columns.map((name) => cell(name, figures)),
  ]);
  return markdownTable(["", "system", ...(withRows ? ["rows"] : []), ...heads], lines);
}

/** For a ratio to bare SQLite, returns the throughput figure that it is derived from. The two share a column. */
function ratioOf(name: FigureName): FigureName | undefined {
  const found = name.endsWith("Ratio") ? name.slice(0, -"Ratio".length) : undefined;
  return found !== undefined && found in FIGURES ? found as FigureName : undefined;
}

function cell(name: FigureName, figures: Result["figures"]): string {
  const own = spread(figures[name] ?? [], FIGURES[name].unit);
  const rate = ratioOf(name);
  if (rate === undefined || own === "") return own;
  return `${format(median(figures[rate] ?? []), FIGURES[rate].unit)} rows/s = ${own} % of bare`;
}

export function costTable(results: readonly Result[]): string {
  const heads = ["CPU: nodes", "broker", "applications", "broker bytes in", "broker bytes out"];
  const measured = results.filter(({ costs }) => costs.length > 0);
  const lines = measured.map(({ variant, system, costs }) => [
    variant,
    system,
    ...["node", "broker", "application"].map((kind) => cpuShown(costs, kind)),
    ...[(cost: Cost) => cost.bytesIn, (cost: Cost) => cost.bytesOut].map((bytes) =>
      `${significant(median(costs.map(bytes)) / BYTES_PER_KB)} kB`
    ),
    memoryShown(costs),
    significant(median(costs.map((cost) => cost.foreignCores))),
  ]);
  if (lines.length === 0) return "";
  return markdownTable(["per 1,000 rows", "system", ...heads, "peak memory", "unrelated load, cores"], lines);
}

/** Formats the median CPU time of each process whose name starts with `kind`, excluding readers. */
function cpuShown(costs: readonly Cost[], kind: string): string {
  const names = Object.keys(costs[0]?.cpu ?? {}).filter((name) => name.startsWith(kind) && !name.endsWith("reader"));
  const values = names.map((name) => significant(median(costs.map((cost) => (cost.cpu[name] ?? NaN) * 1000))));
  return `${values.join(" / ")} ms`;
}

function memoryShown(costs: readonly Cost[]): string {
  const names = Object.keys(costs[0]?.peakMemory ?? {});
  return names.map((name) => `${name} ${Math.max(...costs.map((cost) => cost.peakMemory[name] ?? NaN)).toFixed(0)}`)
    .join(", ") + " MB";
}

/** Formats the median, followed by the range if there is more than one value. */
function spread(values: readonly number[], unit: string): string {
  if (values.length === 0) return "";
  const shown = (value: number) => format(value, unit);
  const middle = shown(median(values));
  if (values.length === 1) return middle;
  return `${middle} (${shown(Math.min(...values))}–${shown(Math.max(...values))})`;
}

function unitShown(unit: string): string {
  return unit === "share" ? "%" : unit === "share of a core" ? "% of a core" : unit;
}

function format(value: number, unit: string): string {
  if (unit.startsWith("share")) return (value * 100).toFixed(SHARE_DIGITS);
  return unit.startsWith("rows") ? count(value) : significant(value);
}

function count(value: number): string {
  return Math.round(value).toLocaleString("en");
}

function significant(value: number): string {
  return Math.abs(value) >= 100 ? value.toFixed(0) : value.toPrecision(SIGNIFICANT_DIGITS);
}

export function markdownTable(heads: readonly string[], lines: readonly (readonly string[])[]): string {
  const row = (cells: readonly string[]) => `| ${cells.join(" | ")} |`;
  return [row(heads), row(heads.map(() => "---")), ...lines.map(row), ""].join("\n");
}
