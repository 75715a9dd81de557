/** Tests how an upload's progress is observed in the kernel's send queues, which needs real time. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, createServer as createTcpServer, type Socket } from "node:net";
import { platform } from "node:process";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fetchUnlessStalled } from "../../src/parts/backup/stores/stall_timeout.ts";

const SIGNAL = new AbortController().signal;

/** Sends an upload that no socket buffer can hold. Time that is granted for unobserved progress is set by `rate`. */
async function uploadTo(receive: (socket: Socket, size: number) => void, timeoutMs: number, rate?: number) {
  const body = new Uint8Array(32_000_000);
  const sockets: Socket[] = [];
  const server = createTcpServer((socket) => {
    sockets.push(socket.on("error", () => socket.destroy()));
    receive(socket, body.length);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  try {
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    return await fetchUnlessStalled(url, { method: "PUT", body }, SIGNAL, timeoutMs, rate);
  } finally {
    for (const socket of sockets) socket.destroy();
    server.close();
  }
}

test("an upload continues at any rate, and times out as soon as it stops", { skip: platform !== "linux" }, async () => {
  const timeoutMs = 2_000;
  const readSlowly = async (socket: Socket, size: number) => {
    const start = performance.now();
    let received = 0;
    for await (const part of socket) {
      received += part.length;
      if (received >= size && !socket.writableEnded) socket.end("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
      if (performance.now() - start < 1.5 * timeoutMs) await sleep(part.length / 2_000);
    }
  };
  const { response } = await uploadTo(
    (socket, size) => void readSlowly(socket, size).catch(() => {}),
    timeoutMs,
    Infinity,
  );
  assert.equal(response.status, 200);
  // The allowance for an unobserved upload of this size would be over two hours.
  await assert.rejects(uploadTo((socket) => socket.pause(), 300), /it sent nothing for/);
});
