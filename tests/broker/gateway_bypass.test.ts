/** Tests that a connection to this process's own gateway goes straight to the broker behind it. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { addGatewayBypass } from "../../src/nats/gateway_bypass.ts";
import { connectTransport } from "../../src/nats/transport.ts";
import { freePort, startNatsServer } from "../harness/nats.ts";

test("bypasses only the given gateway, under its address, and only until it closes", async () => {
  await using server = await startNatsServer({ jetstream: false });
  const [own, other] = [`127.0.0.1:${await freePort()}`, `127.0.0.1:${await freePort()}`];
  const connect = (servers: string) => connectTransport({ servers, tls: { handshakeFirst: true } });
  const [broker, closed] = [{ host: "127.0.0.1", port: Number(new URL(server.url).port) }, new AbortController()];
  addGatewayBypass((gateway) => gateway === own ? Promise.resolve(broker) : undefined, closed.signal);
  const connection = await connect(own);
  const address = connection.getServer();
  await connection.close();
  assert.equal(address, own);
  await assert.rejects(connect(other), /refused/);
  closed.abort();
  await assert.rejects(connect(own), /refused/);
});
