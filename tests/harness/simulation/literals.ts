/** Formats values as exact SQL literals. SQLite and a decoded message produce the same text for the same value. */
import { SqlText, type SqlValue } from "../../../src/wire/change.ts";
import { bytesToHex } from "../../../src/wire/bytes.ts";

/** Returns SQL that formats the value of an expression as a literal. */
export function literalSql(expression: string): string {
  return `CASE typeof(${expression}) WHEN 'text' THEN '(+CAST(X''' || hex(${expression}) || ''' AS TEXT))' ` +
    `ELSE quote(${expression}) END`;
}

export function literal(value: SqlValue): string {
  if (value === null) return "NULL";
  if (value instanceof SqlText) return `(+CAST(X'${bytesToHex(value.bytes).toUpperCase()}' AS TEXT))`;
  if (value instanceof Uint8Array) return `X'${bytesToHex(value).toUpperCase()}'`;
  return typeof value === "bigint" ? String(value) : realLiteral(value);
}

const REALS = new Map([[0.5, "0.5"], [1e300, "1.0e+300"]]);

/** Formats the few reals that histories write. SQLite prints -0.0 as 0.0. */
function realLiteral(value: number): string {
  return REALS.get(value) ??
    (Number.isInteger(value) ? Math.abs(value) === 0 ? "0.0" : value.toFixed(1) : String(value));
}
