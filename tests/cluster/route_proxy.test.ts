/** Tests the outbound proxy that carries routes between the brokers of different machines. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";
import { test } from "node:test";
import { createGatewayCertificates } from "../../src/broker/gateway/certificate_authority.ts";
import { startTlsProxy } from "../../src/broker/gateway/tls_proxy.ts";
import { startRouteProxy } from "../../src/broker/autocluster/route_proxy.ts";
import { freePort } from "../harness/nats.ts";

const host = "127.0.0.1";

test("reaches a peer's broker after its address changes", async () => {
  const broker = createServer((socket) => void socket.on("error", () => {}).write("INFO")).listen(0, host);
  await once(broker, "listening");
  const [certificates, port] = [await createGatewayCertificates(), await freePort()];
  const routes = { host, port: (broker.address() as AddressInfo).port };
  const ignoreJoin = () => Promise.resolve("");
  const gateway = await startTlsProxy(
    { ...certificates, listen: { host, port } },
    { clients: undefined, routes },
    ignoreJoin,
  );
  const proxy = await startRouteProxy([{ addresses: [`${host}:1`], authority: certificates.authority }]);
  const readGreeting = () =>
    new Promise<string>((resolve) => {
      const socket = connect(proxy.ports[0]!, host).setEncoding("utf8").on("data", resolve);
      // Bun does not always emit the close event.
      socket.setTimeout(1_000, () => resolve("")).on("error", () => resolve("")).on("close", () => resolve(""));
    });
  try {
    assert.equal(await readGreeting(), "");
    proxy.setAddresses([[`${host}:${port}`]]);
    let text = "";
    while (text === "") text = await readGreeting();
    assert.equal(text, "INFO");
  } finally {
    await proxy.close();
    await gateway.close();
    broker.close();
  }
});
