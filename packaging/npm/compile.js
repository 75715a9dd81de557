/**
 * Compiles the source to JavaScript and type declarations in dist/npm. npm runs this script when Marmot is packed or
 * installed from its repository.
 */
import { copyFileSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { transformSync } from "oxc-transform";
import { collectDeclarations } from "./declarations.js";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const OUTPUT = join(ROOT, "dist", "npm");
const OPTIONS = { target: "esnext", typescript: { rewriteImportExtensions: "rewrite" } };

/** @param {string} path @param {string} extension @param {string} text */
function write(path, extension, text) {
  const file = join(OUTPUT, path.replace(/\.ts$/, extension));
  mkdirSync(dirname(file), { recursive: true });
  writeFileSync(file, text);
}

rmSync(OUTPUT, { recursive: true, force: true });
const { text, problems } = collectDeclarations(ROOT);
write("mod.ts", ".d.ts", text);
const sources = readdirSync(join(ROOT, "src"), { recursive: true }).filter((name) => name.endsWith(".ts"));
for (const path of ["cli.ts", "mod.ts", ...sources.map((name) => `src/${name.replaceAll("\\", "/")}`)]) {
  const { code, errors } = transformSync(path, readFileSync(join(ROOT, path), "utf8"), OPTIONS);
  problems.push(...errors.map(({ message }) => `${path}: ${message}`));
  write(path, ".js", code);
}
for (const name of ["dashboard.html", "dashboard.css", "dashboard.js"]) {
  copyFileSync(join(ROOT, "src", "http", "page", name), join(OUTPUT, "src", "http", "page", name));
}
if (problems.length > 0) {
  process.stderr.write(`Cannot compile Marmot:\n${problems.join("\n")}\n`);
  process.exitCode = 1;
}
