#!/usr/bin/env node
/** Implements the npm package's `marmot` command. Bun runs the source; Node and Deno run the output of compile.js. */
import { existsSync } from "node:fs";
import process from "node:process";

/** The first Node version whose SQLite module has setAuthorizer. */
const MIN_NODE_VERSION = [24, 11];
const EXIT_USAGE = 2;
const COMPILED = new URL("../../dist/npm/cli.js", import.meta.url);

const { bun, deno, node } = process.versions;
const [major, minor] = node.split(".").map(Number);
const isOld = major < MIN_NODE_VERSION[0] || (major === MIN_NODE_VERSION[0] && minor < MIN_NODE_VERSION[1]);

if (bun !== undefined) {
  await import("../../cli.ts");
} else if (deno === undefined && isOld) {
  fail(
    `Node ${node} is too old. Install Node ${
      MIN_NODE_VERSION.join(".")
    } or newer, or run it with Bun: bunx --bun marmot`,
  );
} else if (!existsSync(COMPILED)) {
  fail("Bun installed the package without compiling it. Run it with Bun (bunx --bun marmot), or install it with npm");
} else {
  suppressSqliteWarning();
  await import(COMPILED.href);
}

/** @param {string} reason */
function fail(reason) {
  process.stderr.write(`marmot: Cannot start: ${reason}.\n`);
  process.exitCode = EXIT_USAGE;
}

/** Suppresses the warning about experimental SQLite support that Node prints on every start. */
function suppressSqliteWarning() {
  const { emitWarning } = process;
  process.emitWarning = (warning, ...details) => {
    if (!/^SQLite is an experimental feature/.test(String(warning))) emitWarning.call(process, warning, ...details);
  };
}
