/** Extracts code blocks from the documentation and runs them. */
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { natsServerFlags } from "./nats.ts";
import { type Program, runProgram, startProgram } from "./process.ts";
import { marmotCommand, PROJECT } from "./runtime.ts";

/** Allows for a new node downloading its database while other tests run in parallel. */
const CONNECTED_MS = 60_000;

export function readDocument(name: string): string {
  return readFileSync(join(PROJECT, name), "utf8");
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
