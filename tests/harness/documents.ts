/** What the project's documents contain, for tests that run it. */
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { natsServerFlags } from "./nats.ts";
import { type Program, runProgram, startProgram } from "./process.ts";
import { marmotCommand, PROJECT } from "./runtime.ts";

/** A new node may have to bring its database first, and other tests run beside this one */
const CONNECTED_MS = 60_000;

export function readDocument(name: string): string {
  return readFileSync(join(PROJECT, name), "utf8");
}

/** The fenced blocks of one language, each as its lines. */
export function blocksOf(text: string, language = "sh"): string[][] {
  const blocks = new RegExp(`^\`\`\`${language}\\n(.*?)^\`\`\``, "gms");
  return [...text.matchAll(blocks)].map((match) => match[1]!.trimEnd().split("\n"));
}

/** Words of a command that quotes with double quotes only. */
export function wordsOf(line: string): string[] {
  return [...line.matchAll(/"([^"]*)"|(\S+)/g)].map(([, quoted, plain]) => quoted ?? plain!);
}

/** A line of a document that runs Marmot until it is stopped. Resolves when it has its broker. */
export async function startLine(line: string, cwd: string, ...more: readonly string[]): Promise<Program> {
  const words = [...wordsOf(line).slice(1), ...more, ...await natsServerFlags()];
  const marmot = await startProgram([...marmotCommand(), ...words], { cwd });
  await marmot.waitFor(/ connected broker=/, { timeoutMs: CONNECTED_MS });
  return marmot;
}

/** Runs lines of a document in a shell in which `marmot` is the one that is tested. @returns what they printed */
export async function runLines(lines: readonly string[], folder: string): Promise<string> {
  const { code, stdout, stderr } = await runProgram(shellCommand(lines), { cwd: folder });
  if (code !== 0) throw new Error(`${lines.join("\n")}: ${code}\n${stdout}\n${stderr}`);
  return stdout.trimEnd();
}

/** The command, program first, that runs lines in a shell in which `marmot` is the one that is tested. */
export function shellCommand(lines: readonly string[]): string[] {
  const marmot = marmotCommand().map((word) => `'${word}'`).join(" ");
  return ["bash", "-c", [`marmot() { ${marmot} "$@"; }`, "set -eo pipefail", ...lines].join("\n")];
}
