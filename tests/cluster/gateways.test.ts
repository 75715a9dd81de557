/** Tests a client that trusts the gateways of several machines. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { createGatewayCertificates } from "../../src/broker/gateway/certificate_authority.ts";
import { probeGateway } from "../../src/broker/gateway/client.ts";
import { startTlsProxy } from "../../src/broker/gateway/tls_proxy.ts";
import { freePort } from "../harness/nats.ts";

const host = "127.0.0.1";

test("verifies each gateway's certificate against a bundle of several CAs", async () => {
  const upstreams = { clients: { host, port: 1 }, routes: { host, port: 1 } };
  const gateways = await Promise.all([1, 2, 3].map(async () => {
    const [certificates, port] = [await createGatewayCertificates(), await freePort()];
    const tunnel = await startTlsProxy(
      { ...certificates, listen: { host, port } },
      upstreams,
      () => Promise.resolve("{}"),
    );
    return { tunnel, address: `${host}:${port}`, authority: certificates.authority };
  }));
  const authorities = gateways.map(({ authority }) => authority).join("");
  const verified = await Promise.all(gateways.map(({ address }) => probeGateway(address, authorities)));
  for (const { tunnel } of gateways) await tunnel.close();
  assert.deepEqual(verified, [true, true, true]);
});
