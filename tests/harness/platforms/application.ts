/**
 * The tour's application, which runs on the platform under test and thus uses its file locks: `application.ts PORT`.
 * It runs the SQL in the body of each request on app.db, and answers with the rows of the last statement. A request for
 * /uploads/NAME also creates that file. `application.ts SQL` runs one statement and exits.
 *
 * It imports nothing of the project, because it is copied to other machines.
 */
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { text } from "node:stream/consumers";

const BUSY_TIMEOUT_MS = 600_000;

let db: DatabaseSync | undefined;

function execute(statements: readonly string[]): unknown[][] {
  const connection = db ??= new DatabaseSync("app.db", { timeout: BUSY_TIMEOUT_MS });
  try {
    return statements.map((sql) => connection.prepare(sql).all()).at(-1)!.map((row) => Object.values(row));
  } finally {
    if (connection.isTransaction) connection.exec("ROLLBACK");
  }
}

const server = createServer(async (request, response) => {
  try {
    const body = await text(request);
    if (request.url!.startsWith("/uploads/")) writeFileSync(request.url!.slice(1), body);
    response.end(JSON.stringify(body === "" ? [] : execute(JSON.parse(body))));
  } catch (error) {
    response.writeHead(500).end(String(error));
  }
});

const argument = process.argv[2]!;
if (/^\d+$/.test(argument)) server.listen(Number(argument), "127.0.0.1");
else execute([argument]);
