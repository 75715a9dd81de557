/** Parses and evaluates the rules of --proxy-write and --proxy-read, which say whether a request needs the lease. */

const SAFE_METHODS: readonly string[] = ["GET", "HEAD", "OPTIONS"];

/** A method or `*`, and a path in which `*` matches any text. */
export const RULE_SYNTAX = /^(\*|[A-Z][A-Z-]*) +([/*][!-~]*)$/;

/** The value of --proxy-write that lets the proxy find the rules itself. */
export const AUTO_RULE = "auto";

interface Rule {
  readonly isWrite: boolean;
  readonly method: string;
  /** The literal parts of the pattern. */
  readonly parts: readonly string[];
  readonly includesQuery: boolean;
  readonly literalLength: number;
}

/** True if HTTP defines the method as one that changes nothing. */
export function isSafeMethod(method: string): boolean {
  return SAFE_METHODS.includes(method);
}

/** Returns a request target's path and query. A client may also send a complete URL. */
export function toOriginForm(target: string): string {
  return target.startsWith("/") ? target : target.replace(/^https?:\/\/[^/?]*\/?/i, "/");
}

export class RouteRules {
  /** The most specific rule is first. Among equally specific ones, a write comes before a read. */
  private readonly rules: readonly Rule[];

  /** Every rule must match `RULE_SYNTAX`. */
  constructor(writes: readonly string[], reads: readonly string[]) {
    const rules = [...writes.map((text) => parseRule(text, true)), ...reads.map((text) => parseRule(text, false))];
    const isAny = ({ method }: Rule) => Number(method === "*");
    this.rules = rules.sort((a, b) => b.literalLength - a.literalLength || isAny(a) - isAny(b));
  }

  isWrite(method: string, target: string): boolean {
    return this.findRule(method, target)?.isWrite ?? !isSafeMethod(method);
  }

  hasRule(method: string, target: string): boolean {
    return this.findRule(method, target) !== undefined;
  }

  /** True if another rule, which must match `RULE_SYNTAX`, concerns only requests that these rules classify. */
  covers(text: string): boolean {
    const [, method = "", pattern = ""] = RULE_SYNTAX.exec(text)!;
    return this.hasRule(method, pattern);
  }

  private findRule(method: string, target: string): Rule | undefined {
    if (this.rules.length === 0) return undefined;
    const url = toOriginForm(target);
    const path = url.split("?", 1)[0]!;
    return this.rules.find((rule) =>
      // Applications run the handler for GET when they receive HEAD.
      (rule.method === "*" || rule.method === method || (rule.method === "GET" && method === "HEAD")) &&
      matchesParts(rule.includesQuery ? url : path, rule.parts)
    );
  }
}

function parseRule(text: string, isWrite: boolean): Rule {
  const [, method = "", pattern = ""] = RULE_SYNTAX.exec(text)!;
  const parts = pattern.split("*");
  return { isWrite, method, parts, includesQuery: pattern.includes("?"), literalLength: parts.join("").length };
}

/** Unlike a regular expression, this cannot backtrack on a long path. */
function matchesParts(text: string, parts: readonly string[]): boolean {
  const [first, last] = [parts[0]!, parts.at(-1)!];
  if (parts.length === 1) return text === first;
  if (!text.startsWith(first)) return false;
  let offset = first.length;
  for (const part of parts.slice(1, -1)) {
    const found = text.indexOf(part, offset);
    if (found < 0) return false;
    offset = found + part.length;
  }
  return text.length - last.length >= offset && text.endsWith(last);
}
