/**
 * Compiles the source to JavaScript and type declarations in dist/npm. npm runs this script when Marmot is packed or
 * installed from its repository.
 *
 * Declarations cover every module reachable from mod.ts. Each file is compiled in isolation, so mod.ts and its direct
 * imports must annotate their exports. In other modules, a type without an annotation becomes unknown.
 */
import { copyFileSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join, posix } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { transformSync } from "oxc-transform";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const OUTPUT = join(ROOT, "dist", "npm");
const OPTIONS = { target: "esnext", typescript: { rewriteImportExtensions: "rewrite", declaration: {} } };

/** Matches errors about missing type annotations, such as TS9010. */
const MISSING_ANNOTATION = /^TS90\d\d/;
const IMPORTS = /((?:from|import\() ?"(\.[^"]+))\.ts"/g;

const problems = [];

/** @param {string} path A source file, relative to the project root. */
function compile(path) {
  return transformSync(path, readFileSync(join(ROOT, path), "utf8"), OPTIONS);
}

/** @param {string} path @param {string} extension @param {string} text */
function write(path, extension, text) {
  const file = join(OUTPUT, path.replace(/\.ts$/, extension));
  mkdirSync(dirname(file), { recursive: true });
  writeFileSync(file, text);
}

rmSync(OUTPUT, { recursive: true, force: true });
const sources = readdirSync(join(ROOT, "src"), { recursive: true }).filter((name) => name.endsWith(".ts"));
for (const path of ["cli.ts", "mod.ts", ...sources.map((name) => `src/${name.replaceAll("\\", "/")}`)]) {
  const { code, errors } = compile(path);
  problems.push(
    ...errors.filter(({ message }) => !MISSING_ANNOTATION.test(message)).map(({ message }) => `${path}: ${message}`),
  );
  write(path, ".js", code);
}
for (const name of ["dashboard.html", "dashboard.css", "dashboard.js"]) {
  copyFileSync(join(ROOT, "src", "http", "page", name), join(OUTPUT, "src", "http", "page", name));
}
const typed = new Map([["mod.ts", 0]]);
for (const [path, depth] of typed) {
  const { declaration = "", errors } = compile(path);
  const messages = depth > 1
    ? []
    : errors.map(({ message, labels }) => `${path}: ${message} (at byte ${labels[0]?.start})`);
  problems.push(...messages);
  write(path, ".d.ts", declaration.replaceAll(IMPORTS, '$1.js"'));
  for (const [, , name] of declaration.matchAll(IMPORTS)) {
    const next = posix.join(posix.dirname(path), `${name}.ts`);
    if (!typed.has(next)) typed.set(next, depth + 1);
  }
}
if (problems.length > 0) {
  process.stderr.write(`Cannot compile Marmot:\n${problems.join("\n")}\n`);
  process.exitCode = 1;
}
