/**
 * The baseline of the `proxy-cost` scenario. It rewrites the heads of each request and response, and compares the WAL
 * index header before and after. It assumes GET requests, heads in one packet and responses with a length.
 * Arguments: PORT TARGET_PORT DATABASE.
 */
import { Buffer } from "node:buffer";
import { openSync, readSync } from "node:fs";
import { connect, createServer, type Socket } from "node:net";
import process from "node:process";
import { LISTEN_BACKLOG } from "../../../src/runtime/listen_backlog.ts";

const HOST = "127.0.0.1";
const COMMIT_COUNTER_OFFSET = 8;
const [port, targetPort, database] = process.argv.slice(2);
const walIndex = openSync(`${database}-shm`, "r");
const counter = Buffer.alloc(4);

function readCommitCounter(): number {
  readSync(walIndex, counter, 0, counter.length, COMMIT_COUNTER_OFFSET);
  return counter.readUInt32LE();
}

/** Passes on the first packet of a message with added fields. Returns the number of its bytes that are yet to come. */
function passHead(packet: Buffer, added: string, target: Socket): number {
  const headBytes = packet.indexOf("\r\n\r\n") + 2;
  const head = packet.toString("latin1", 0, headBytes).replace(/^(connection|keep-alive):.*\r\n/gim, "");
  target.write(Buffer.concat([Buffer.from(head + added, "latin1"), packet.subarray(headBytes)]));
  return headBytes + 2 + Number(/^content-length:(.*)/im.exec(head)?.[1] ?? 0) - packet.length;
}

function serve(visitor: Socket): void {
  const application = connect(Number(targetPort), HOST, () => application.setNoDelay(true));
  let commits = 0;
  let missingBytes = 0;
  visitor.setNoDelay(true);
  visitor.on("data", (packet: Buffer) => {
    commits = readCommitCounter();
    passHead(packet, `X-Forwarded-For: ${HOST}\r\n`, application);
  });
  application.on("data", (packet: Buffer) => {
    if (missingBytes === 0) {
      missingBytes = passHead(packet, readCommitCounter() === commits ? "" : "Committed: yes\r\n", visitor);
    } else {
      missingBytes -= packet.length;
      visitor.write(packet);
    }
  });
  for (const event of ["error", "close"]) {
    visitor.on(event, () => application.destroy());
    application.on(event, () => visitor.destroy());
  }
}

createServer(serve).listen(Number(port), HOST, LISTEN_BACKLOG, () => process.stdout.write("listening\n"));
