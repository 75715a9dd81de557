/**
 * The application of the `serve`, `uploads` and `proxy-cost` scenarios. GET returns 8 KB. POST /row inserts a row,
 * /document also indexes a text, and /upload writes a file of 100 KB. /append?PATH, /rename?PATH and /remove?PATH change
 * an upload. It runs in the site's directory. Argument: PORT.
 */
import { randomBytes, randomUUID } from "node:crypto";
import { createWriteStream } from "node:fs";
import { mkdir, rename, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { dirname } from "node:path";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { pipeline } from "node:stream/promises";

const UPLOAD_BYTES = 100_000;
const PAGE = new Uint8Array(8_192);
const db = new DatabaseSync("app.db", { timeout: 20_000 });
db.exec("PRAGMA synchronous = NORMAL");

createServer(async (request, response) => {
  if (request.method !== "POST") return void response.end(PAGE);
  const [action, name] = request.url!.split("?");
  const path = `uploads/${name}`;
  if (action === "/append") {
    await mkdir(dirname(path), { recursive: true });
    // Joining a large body in memory would stall the other requests.
    await pipeline(request, createWriteStream(path, { flags: "a" }));
  } else await new Promise((resolve) => request.resume().on("end", resolve));
  if (action === "/rename") await rename(path, `${path}.renamed`);
  if (action === "/remove") await rm(path, { recursive: true });
  if (request.url === "/upload") await writeFile(`uploads/${randomUUID()}`, randomBytes(UPLOAD_BYTES));
  const index = request.url === "/document"
    ? "INSERT INTO search SELECT body FROM search WHERE rowid = (SELECT abs(random() % 1000) + 1)"
    : "";
  db.exec(`BEGIN IMMEDIATE; INSERT INTO item DEFAULT VALUES; ${index}; COMMIT`);
  response.end("done");
}).listen(Number(process.argv[2]), "127.0.0.1");
