/**
 * Collects the type declarations of mod.ts's exports in one file. Everything else is left out, as are the members whose
 * comment has the tag `@internal`. Each module is compiled in isolation, so these exports must annotate their types.
 */
import { readFileSync } from "node:fs";
import { join, posix } from "node:path";
import { parseSync, Visitor } from "oxc-parser";
import { isolatedDeclarationSync } from "oxc-transform";

/** The parts of the standard library that the declarations need, whatever the consumer's target. */
const LIBRARIES = ["es2022", "esnext.disposable"].map((name) => `/// <reference lib="${name}" />`);

/** The property in which each kind of node names another declaration. */
const REFERENCES = {
  TSTypeReference: "typeName",
  TSTypeQuery: "exprName",
  TSInterfaceHeritage: "expression",
  ClassDeclaration: "superClass",
};

/**
 * @param {string} root The project's folder.
 * @returns {{ text: string, problems: string[] }} The text is usable only if there are no problems.
 */
export function collectDeclarations(root) {
  const modules = new Map();
  const load = (path) => modules.get(path) ?? modules.set(path, new Module(root, path, load)).get(path);
  const entry = load("mod.ts");
  const publicNames = new Map([...entry.imports.keys()].map((name) => [entry.resolve(name), name]));
  const needed = new Set(publicNames.keys());
  const problems = new Set();
  const texts = [];
  for (const declaration of needed) {
    const { module, name, statements } = declaration;
    const rename = (identifier) => {
      const target = module.resolve(identifier);
      // A type can derive from a constant, which the package declares without exporting it.
      if (target?.statements?.every(isConstant)) needed.add(target);
      if (target !== undefined && !needed.has(target)) {
        problems.add(
          `${module.path}: ${name} names ${identifier}. Export that from mod.ts, or mark its use @internal.`,
        );
      }
      return publicNames.get(target) ?? identifier;
    };
    for (const error of module.listErrors(name)) problems.add(`${module.path}: ${name}: ${error}`);
    const keyword = publicNames.has(declaration) ? "export " : "";
    texts.push(...statements.map((statement) => module.print(statement, keyword, rename)));
  }
  // Without the empty export, a declaration file exports its constants too.
  return { text: [...LIBRARIES, ...texts, "export {};\n"].join("\n"), problems: [...problems] };
}

/** The declarations of one source file. */
class Module {
  /** Maps each imported or re-exported name to its module and its name there. */
  imports = new Map();
  declarations = new Map();

  constructor(root, path, load) {
    this.path = path;
    this.load = load;
    this.source = readFileSync(join(root, path), "utf8");
    const { code, errors } = isolatedDeclarationSync(path, this.source, { stripInternal: true });
    const { program, comments } = parseSync("module.d.ts", code);
    Object.assign(this, { code, errors, comments });
    for (const statement of program.body) {
      if (statement.source) this.addImports(statement);
      for (const { name } of listDeclared(statement)) {
        if (!this.declarations.has(name)) this.declarations.set(name, { module: this, name, statements: [] });
        this.declarations.get(name).statements.push(statement);
      }
    }
  }

  addImports({ source, specifiers }) {
    for (const { imported, exported, local } of specifiers) {
      this.imports.set((exported ?? local).name, { from: source.value, name: (imported ?? local).name });
    }
  }

  /** Finds the declaration of a name. Returns undefined for a global name or a type parameter. */
  resolve(name) {
    const imported = this.imports.get(name);
    if (imported === undefined) return this.declarations.get(name);
    // mod.ts cannot export this result, so a type of another package is reported.
    if (!imported.from.startsWith(".")) return imported;
    return this.load(posix.join(posix.dirname(this.path), imported.from)).resolve(imported.name) ?? imported;
  }

  /** Lists the missing annotations within one declaration. */
  listErrors(name) {
    if (this.errors.length === 0) return [];
    const statements = parseSync(this.path, this.source).program.body
      .filter((statement) => listDeclared(statement).some((identifier) => identifier.name === name));
    // The parser counts UTF-16 units, but an error counts bytes.
    const toBytes = (offset) => new TextEncoder().encode(this.source.slice(0, offset)).length;
    const isInside = ({ start: at }) => statements.some(({ start, end }) => toBytes(start) <= at && at < toBytes(end));
    return this.errors.filter(({ labels }) => labels.some(isInside)).map(({ message }) => message);
  }

  /** Returns a statement with its comment, and with each name replaced by the result of `rename`. */
  print(statement, keyword, rename) {
    const declaration = statement.declaration ?? statement;
    let [text, at] = ["", declaration.start];
    for (const { name, start } of listNames(declaration).sort((a, b) => a.start - b.start)) {
      text += this.code.slice(at, start) + rename(name);
      at = start + name.length;
    }
    const comment = this.comments.find(({ end }) => end + 1 === statement.start);
    return `${comment ? `/*${comment.value}*/\n` : ""}${keyword}${text}${this.code.slice(at, declaration.end)}`;
  }
}

function isConstant(statement) {
  return (statement.declaration ?? statement).type === "VariableDeclaration";
}

function listDeclared(statement) {
  const declaration = statement.declaration ?? statement;
  return (declaration.declarations ?? [declaration]).flatMap(({ id }) => id ?? []);
}

/** Lists the identifiers that a declaration defines or refers to. */
function listNames(declaration) {
  const names = listDeclared(declaration);
  const add = (name) => name && (name.type === "Identifier" ? names.push(name) : add(name.left ?? name.object));
  const visitors = Object.entries(REFERENCES).map(([type, property]) => [type, (node) => add(node[property])]);
  new Visitor(Object.fromEntries(visitors)).visit({ type: "Program", body: [declaration] });
  return names;
}
