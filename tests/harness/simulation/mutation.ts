/** Runs histories or a unit test against a mutated copy of src/ until one of them fails. */
import { spawn } from "node:child_process";
import { cpSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process, { execPath } from "node:process";
import { fileURLToPath } from "node:url";
import { SIMULATION_ERROR } from "./history.ts";
import type { Mutant } from "./mutant.ts";

const PROJECT = fileURLToPath(new URL("../../../", import.meta.url));
const COPIED = ["package.json", "src", "tests/harness", "scripts"];
/** The seed that last detected each mutant. It is tried first, and usually still does. */
const KNOWN_SEEDS_FILE = new URL("mutant_seeds.json", import.meta.url);
const TEST_TIMEOUT_MS = 60_000;

/** The maximum length of a failure summary. */
const MAX_SUMMARY_LENGTH = 120;

/** Matches a history's temporary directory. */
const FOLDER = /\S*marmot-sim-\w+\//g;

export interface MutantResult {
  readonly name: string;
  readonly rule: string;
  /** The first seed or the test that detected the mutant, or null if it survived. */
  readonly detectedBy: number | string | null;
  readonly seconds: number;
  /** The first line of the failure. */
  readonly summary: string;
}

/**
 * Applies a mutant to the text of its file.
 * @throws if the excerpt does not occur exactly once
 */
export function mutate(text: string, { name, file, from, to }: Mutant): string {
  const parts = text.split(from);
  if (parts.length !== 2) throw new Error(`Mutant "${name}" matches ${file} ${parts.length - 1} times, not once.`);
  return parts.join(to);
}

/** Copies the files that the simulation needs into `folder` and applies the mutant. */
export function copyMutated(folder: string, mutant: Mutant): void {
  for (const path of COPIED) cpSync(join(PROJECT, path), join(folder, path), { recursive: true });
  symlinkSync(join(PROJECT, "node_modules"), join(folder, "node_modules"));
  const file = join(folder, mutant.file);
  writeFileSync(file, mutate(readFileSync(file, "utf8"), mutant));
}

function readKnownSeeds(): Record<string, number | undefined> {
  return JSON.parse(readFileSync(KNOWN_SEEDS_FILE, "utf8"));
}

export function saveKnownSeed({ name, detectedBy }: MutantResult): void {
  const seeds = { ...readKnownSeeds(), [name]: typeof detectedBy === "number" ? detectedBy : undefined };
  writeFileSync(KNOWN_SEEDS_FILE, `${JSON.stringify(seeds, undefined, 2)}\n`);
}

export async function testMutant(mutant: Mutant, firstSeed: number, maxSeeds: number): Promise<MutantResult> {
  const folder = mkdtempSync(join(tmpdir(), "marmot-mutant-"));
  const started = performance.now();
  try {
    copyMutated(folder, mutant);
    const testFailure = mutant.test === undefined ? undefined : await findTestFailure(folder, mutant.test);
    const detection = mutant.test === undefined
      ? await findFirstFailure(folder, mutant, firstSeed, maxSeeds)
      : undefined;
    if (detection?.failure.startsWith(SIMULATION_ERROR)) throw new Error(`${mutant.name}: ${detection.failure}`);
    const seconds = Math.round((performance.now() - started) / 1000);
    const detectedBy = testFailure === undefined ? detection?.seed ?? null : mutant.test!;
    const [line = ""] = (testFailure ?? detection?.failure)?.split("\n") ?? [];
    const first = line.replaceAll(FOLDER, "").slice(0, MAX_SUMMARY_LENGTH);
    return { name: mutant.name, rule: mutant.rule, detectedBy, seconds, summary: first };
  } finally {
    rmSync(folder, { recursive: true, force: true });
  }
}

async function findFirstFailure(
  folder: string,
  { name, focus, mode, features }: Mutant,
  firstSeed: number,
  maxSeeds: number,
): Promise<{ seed: number; failure: string } | undefined> {
  const options = process.versions.bun === undefined ? ["run", "--quiet", "--allow-all", "--no-check"] : [];
  const args = [...options, "scripts/simulate.ts", "--first-failure"];
  if (mode !== undefined) args.push(mode);
  if (features !== undefined) args.push("--with", features.join());
  if (focus !== undefined) args.push("--focus", focus);
  const seeds = ["--seed", `${firstSeed}`, "--seeds", `${maxSeeds}`];
  const knownSeed = readKnownSeeds()[name];
  if (knownSeed !== undefined) seeds.push("--seed", `${knownSeed}`);
  const { code, output } = await runRuntime([...args, ...seeds], folder);
  if (code === 0) return undefined;
  if (code === null) throw new Error("The simulation was killed by a signal.");
  const line = output.split("\n").find((text) => text.startsWith("{"));
  if (line === undefined) throw new Error(`The simulation exited without a result: ${output.slice(0, 300)}`);
  const detection = JSON.parse(line);
  const control = await runRuntime([...args, "--seed", `${detection.seed}`, "--seeds", "1"], PROJECT);
  if (control.code !== 0) throw new Error(`${name}: the history also fails without the mutant: ${control.output}`);
  return detection;
}

/** Runs the mutant's unit test. Returns the line that reports the failure, or undefined if all tests pass. */
async function findTestFailure(folder: string, test: string): Promise<string | undefined> {
  const file = `./tests/${test}.test.ts`;
  cpSync(join(PROJECT, file), join(folder, file));
  const options = process.versions.bun === undefined
    ? ["--allow-all", "--no-check", "--fail-fast"]
    : ["--bail", `--timeout=${TEST_TIMEOUT_MS}`];
  const { code, output } = await runRuntime(["test", ...options, file], folder);
  if (code === 0) return undefined;
  const line = /^\(fail\) .*|^.* \.\.\. FAILED|^ FAILED .*/m.exec(output)?.[0];
  if (line === undefined) throw new Error(`${file} exited without a failing test: ${output.slice(0, 300)}`);
  return line;
}

async function runRuntime(args: readonly string[], cwd: string): Promise<{ code: number | null; output: string }> {
  const child = spawn(execPath, args, {
    cwd,
    env: { ...process.env, NO_COLOR: "1" },
    stdio: ["ignore", "pipe", "pipe"],
  });
  let output = "";
  child.stdout.on("data", (data) => output += data);
  child.stderr.on("data", (data) => output += data);
  const code = await new Promise<number | null>((resolve, reject) => {
    child.once("error", reject);
    child.once("close", resolve);
  });
  return { code, output };
}
