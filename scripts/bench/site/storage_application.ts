/**
 * The application of the `serve` and `proxy-cost` scenarios. GET returns 8 KB. POST /row inserts a row, /document also
 * indexes a text, and /upload writes a file of 100 KB. It runs in the site's directory. Argument: PORT.
 */
import { randomBytes, randomUUID } from "node:crypto";
import { writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";

const UPLOAD_BYTES = 100_000;
const PAGE = new Uint8Array(8_192);
const db = new DatabaseSync("app.db", { timeout: 20_000 });
db.exec("PRAGMA synchronous = NORMAL");

createServer((request, response) => {
  if (request.method !== "POST") return void response.end(PAGE);
  request.resume().on("end", async () => {
    if (request.url === "/upload") await writeFile(`uploads/${randomUUID()}`, randomBytes(UPLOAD_BYTES));
    const index = request.url === "/document"
      ? "INSERT INTO search SELECT body FROM search WHERE rowid = (SELECT abs(random() % 1000) + 1)"
      : "";
    db.exec(`BEGIN IMMEDIATE; INSERT INTO item DEFAULT VALUES; ${index}; COMMIT`);
    response.end("done");
  });
}).listen(Number(process.argv[2]), "127.0.0.1");
