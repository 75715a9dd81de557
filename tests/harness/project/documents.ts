/** Extracts code blocks from the documentation and runs them. */
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { natsServerFlags } from "../servers/nats.ts";
import { type Program, runProgram, startProgram } from "../runner/process.ts";
import { marmotCommand, PROJECT } from "../runner/runtime.ts";

/** Allows for a new node downloading its database while other tests run in parallel. */
const CONNECTED_MS = 60_000;

export function readDocument(name: string): string {
  return readFileSync(join(PROJECT, name), "utf8");
}

/** Returns the text under a heading of any level, up to the next subheading. Throws if the page lacks the heading. */
export function readSection(name: string, heading: string): string {
  const [, rest] = readDocument(name).split(`# ${heading}\n`);
  if (rest === undefined) throw new Error(`${name} has no section "${heading}"`);
  return rest.split(/^##+ /m)[0]!;
}

/** Returns the production guide for one mode: without the sections of the other, and with its own unit. */
export function readProductionSteps(mode: "Sidecar" | "Site"): string {
  const skipped = mode === "Site" ? "### Sidecar " : "### Site ";
  const steps = readDocument("docs/guide/production.md").split(/^(?=##+ )/m)
    .filter((section) => !section.startsWith(skipped)).join("");
  return mode === "Site" ? steps.replaceAll("marmot-app@shop", "marmot-site@shop") : steps;
}

/** Returns a site's production guide, followed by the procedures that it links to. */
export function readProductionGuide(): string {
  return [
    readProductionSteps("Site"),
    readSection("docs/site/requests.md", "Run cron jobs and workers"),
    readSection("docs/operate/restore.md", "Make a staging copy"),
    readSection("docs/guide/migrations.md", "Deploy with a migration"),
    readSection("docs/operate/machines.md", "Replace or retire a machine"),
  ].join("\n");
}

/** Returns the lines of each fenced block in `language`. Blocks inside list items are unindented. */
export function blocksOf(text: string, language = "sh"): string[][] {
  return [...text.matchAll(/^( *)```(\w*)\n(.*?)^\1```/gms)]
    .filter(([, , blockLanguage]) => blockLanguage === language)
    .map(([, indent, , code]) => code!.trimEnd().split("\n").map((line) => line.slice(indent!.length)));
}

/** Splits a command into words. Only double quotes are recognized. */
export function wordsOf(line: string): string[] {
  return [...line.matchAll(/"([^"]*)"|(\S+)/g)].map(([, quoted, plain]) => quoted ?? plain!);
}

/** Starts a node from a documented command line and waits until it has connected to the broker. */
export async function startLine(line: string, cwd: string, ...more: readonly string[]): Promise<Program> {
  const words = [...wordsOf(line).slice(1), ...more, ...await natsServerFlags()];
  const marmot = await startProgram([...marmotCommand(), ...words], { cwd });
  await marmot.waitFor(/ connected broker=/, { timeoutMs: CONNECTED_MS });
  return marmot;
}

/** Runs documented commands in a shell and returns their standard output. Throws if one fails. */
export async function runLines(lines: readonly string[], folder: string): Promise<string> {
  const { code, stdout, stderr } = await runProgram(shellCommand(lines), { cwd: folder });
  if (code !== 0) throw new Error(`${lines.join("\n")}: ${code}\n${stdout}\n${stderr}`);
  return stdout.trimEnd();
}

/** Builds a bash invocation that runs `lines` with `marmot` defined as the program under test. */
export function shellCommand(lines: readonly string[]): string[] {
  const marmot = marmotCommand().map((word) => `'${word}'`).join(" ");
  return ["bash", "-c", [`marmot() { ${marmot} "$@"; }`, "set -eo pipefail", ...lines].join("\n")];
}

/** A comment, or a command with the node that runs it and the output that the page shows. */
export type SessionStep =
  | { readonly kind: "comment"; readonly text: string }
  | { readonly kind: "command"; readonly node: string; readonly command: string; readonly shown: string };

/** Parses the `console` blocks under a heading, in which `a$ COMMAND` runs on node a. Throws if there are none. */
export function readSession(name: string, heading: string): SessionStep[] {
  const [, rest = ""] = readDocument(name).split(`## ${heading}\n`);
  const lines = blocksOf(rest.split(/^##+ /m)[0]!, "console").flat();
  if (lines.length === 0) throw new Error(`${name} has no console block under "${heading}"`);
  return lines.join("\n").split(/\n(?=# |\w\$ )/).map((step) => {
    const [, node, command = "", shown = ""] = /^(\w)\$ ([^\n]*)\n?(.*)$/s.exec(step) ?? [];
    return node === undefined ? { kind: "comment", text: step.slice(2) } : { kind: "command", node, command, shown };
  });
}

/** The parts of a command's output that differ between runs. */
const VARYING = new RegExp(
  [
    /\d{4}-\d\d-\d\dT[\d:.]+Z/, // Times
    /\b\d{8}t\d{9}z-\w+/, // Snapshot IDs
    /(?<=\(ID )[\da-f]{16}/, // Store IDs
    /\b[\da-f]{8}(?:[\da-f]{24})?\b(?:-[\w-]+)?/, // Node IDs, conflict IDs and positions
    /(?:[\w.-]+:)?\/[\w./-]*\w/, // Locations and paths
    /\b\d+(?:\.\d+){2,}(?::\d+)?/, // Versions and addresses
    /[\d.]+ KB|(?<=process )\d+/,
    /(?<=running +)\d+ +\d+(?= +complete)/, // A broker's streams
    /\d+ changes?(?= since)/, // A migration can log a row again
  ].map(({ source }) => source).join("|"),
  "g",
);

/** Returns the IDs, times, paths and sizes in a command's output, in order. */
export function findVaryingParts(output: string): string[] {
  return output.match(VARYING) ?? [];
}

/** Compares output with a page, ignoring its varying parts and column widths. A line `...` stands for any lines. */
export function matchesShown(output: string, shown: string): boolean {
  const mask = (text: string) => text.replace(VARYING, "*").replace(/ +/g, " ").trimEnd().split("\n");
  const pattern = mask(shown).map((line) => line === "..." ? "(?:.*\n)*" : `${line.replace(/[^\w ]/g, "\\$&")}\n`);
  return new RegExp(`^${pattern.join("")}$`).test(`${mask(output).join("\n")}\n`);
}
