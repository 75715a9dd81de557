/**
 * A web application that does almost nothing, so that a measurement shows the cost of replication. GET returns a page.
 * POST inserts the next issue, and PUT stores its body as an upload. Arguments: DATABASE PORT.
 */
import { createWriteStream } from "node:fs";
import { createServer } from "node:http";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";

const PAGE = "x".repeat(8_192);
const [path = "", port] = process.argv.slice(2);
const db = new DatabaseSync(path);
db.exec("PRAGMA busy_timeout = 20000; PRAGMA synchronous = NORMAL");
const insert = db.prepare("INSERT INTO issue(number, title) SELECT coalesce(max(number), 0) + 1, 'a title' FROM issue");
const selectLast = db.prepare("SELECT max(number) AS number FROM issue");

createServer((request, response) => {
  if (request.method === "GET") return void response.end(`${selectLast.get()!.number}${PAGE}`);
  if (request.method === "PUT") {
    return void request.pipe(createWriteStream("uploads/file")).on("close", () => response.end("done"));
  }
  request.resume().on("end", () => {
    insert.run();
    response.end("done");
  });
}).listen(Number(port), "127.0.0.1", () => process.stdout.write("listening\n"));
