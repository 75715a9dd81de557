/**
 * One node of a write lease that does the least possible work: ordered messages, one read of a change log and one commit
 * per node. It has no TLS, fencing or conflict handling, and does not pass on the content of requests and responses.
 * Node 0 keeps the lease, and the others forward to it. Arguments: NODE DATABASE BROKER STREAM PORT APPLICATION_PORT.
 */
import { Agent, createServer, request } from "node:http";
import process from "node:process";
import { DatabaseSync, type SQLOutputValue } from "node:sqlite";
import { jetstream, type JsMsg } from "@nats-io/jetstream";
import { connectTransport } from "../../../src/nats/transport.ts";

interface LeaseMessage {
  readonly origin: string;
  readonly rows: readonly Record<string, SQLOutputValue>[];
}

const FORWARD_SUBJECT = "holder";
const FORWARD_TIMEOUT_MS = 20_000;
const [node = "", path = "", broker = "", stream = "", port, applicationPort] = process.argv.slice(2);

const db = new DatabaseSync(path);
db.exec(`
  PRAGMA busy_timeout = 20000; PRAGMA synchronous = NORMAL;
  CREATE TABLE log(id, number, title);
  CREATE TABLE cursor AS SELECT 0 AS sequence;
  CREATE TRIGGER capture AFTER INSERT ON issue BEGIN INSERT INTO log VALUES (new.id, new.number, new.title); END`);
const readLog = db.prepare("SELECT * FROM log");
const clearLog = db.prepare("DELETE FROM log");
const moveCursor = db.prepare("UPDATE cursor SET sequence = ?");
const insert = db.prepare("INSERT INTO issue VALUES (:id, :number, :title)");

const agent = new Agent({ keepAlive: true });
const connection = await connectTransport({ servers: broker });
/** The functions that respond to the requests of the next turn, and to those of the current one. */
const waiting: (() => void)[] = [];
let admitted: (() => void)[] | undefined;

function publish(message: LeaseMessage): void {
  connection.publish(stream, JSON.stringify(message));
}

function enqueue(...responders: (() => void)[]): void {
  if (waiting.push(...responders) === 0 || admitted !== undefined) return;
  admitted = [];
  void runTurn();
}

function callApplication(): Promise<void> {
  const options = { host: "127.0.0.1", port: Number(applicationPort), method: "POST", agent };
  return new Promise((resolve) => request(options, (response) => response.resume().on("end", resolve)).end("x"));
}

async function runTurn(): Promise<void> {
  admitted = waiting.splice(0);
  await Promise.all(admitted.map(callApplication));
  publish({ origin: node, rows: readLog.all() });
}

function receive(message: JsMsg): void {
  const { origin, rows } = message.json<LeaseMessage>();
  db.exec("BEGIN IMMEDIATE");
  if (origin !== node) rows.forEach((row) => insert.run(row));
  clearLog.run();
  moveCursor.run(message.seq);
  db.exec("COMMIT");
  if (origin === node) {
    admitted!.forEach((respond) => respond());
    admitted = undefined;
    enqueue();
  }
}

await (await jetstream(connection).consumers.get(stream)).consume({ callback: receive });
if (node === "0") connection.subscribe(FORWARD_SUBJECT, { callback: (_, message) => enqueue(() => message.respond()) });
createServer((incoming, response) => {
  incoming.resume();
  const respond = () => void response.end("done");
  if (node === "0") enqueue(respond);
  else void connection.request(FORWARD_SUBJECT, "x", { timeout: FORWARD_TIMEOUT_MS }).then(respond);
}).listen(Number(port), "127.0.0.1", () => process.stdout.write("listening\n"));
