/** Tests connections to a name that leads to several gateways, as a headless service of Kubernetes does. */
import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import process from "node:process";
import { test } from "node:test";
import { createGatewayCertificates } from "../../../src/broker/gateway/certificate_authority.ts";
import { findGateways, probeGateway } from "../../../src/broker/gateway/client.ts";
import { JOIN_PROTOCOL } from "../../../src/broker/gateway/tls_thread.ts";
import { deriveVoucherKey, signVoucher } from "../../../src/broker/gateway/voucher.ts";
import { GATEWAY_SERVER_NAME } from "../../../src/nats/address.ts";
import { createTlsAdapter } from "../../../src/runtime/tls.ts";
import { skipTest } from "../../harness/runner/skip.ts";
import { freePort } from "../../harness/servers/nats.ts";

const NAME = "cluster.invalid";
/** Nothing listens at the first address. */
const HOSTS = ["127.0.0.3", "127.0.0.1", "127.0.0.2"];
const NEEDS_LINUX = "only Linux has several loopback addresses";

function resolveNameToHosts(): Disposable {
  const { lookup } = dns;
  const replacement = (host: string, ...rest: unknown[]) => {
    if (host !== NAME) return Reflect.apply(lookup, dns, [host, ...rest]);
    const callback = rest.at(-1) as (error: null, found: unknown) => void;
    callback(null, HOSTS.map((address) => ({ address, family: 4 })));
  };
  Object.assign(dns, { lookup: replacement });
  return { [Symbol.dispose]: () => void Object.assign(dns, { lookup }) };
}

/** Starts a gateway that responds to every request with a voucher. */
async function startGateway(host: string, port: number, voucherKey: string) {
  const certificates = await createGatewayCertificates();
  const { authority } = certificates;
  const voucher = signVoucher({ admits: true, authorities: [authority], addresses: [] }, voucherKey);
  const options = { ...certificates, host, port, protocols: [JOIN_PROTOCOL], handshakeTimeoutMs: 10_000 };
  const listener = await createTlsAdapter().listen(
    options,
    (stream) => stream.once("data", () => stream.end(JSON.stringify({ refusal: host, voucher }))),
  );
  return { authority, [Symbol.dispose]: () => listener.close() };
}

async function startGateways() {
  const [port, { authority }] = [await freePort(), await createGatewayCertificates()];
  const invitation = { addresses: [`${NAME}:${port}`], authority, secret: "secret", expires: Infinity };
  const stack = new DisposableStack();
  stack.use(resolveNameToHosts());
  stack.use(await startGateway(HOSTS[1]!, port, deriveVoucherKey({ authority, secret: "another cluster's" })));
  const last = stack.use(await startGateway(HOSTS[2]!, port, deriveVoucherKey(invitation)));
  return { port, invitation, last, [Symbol.dispose]: () => stack.dispose() };
}

test("connects to the address that has the right certificate, and reports the certificate if none has", async (context) => {
  if (process.platform !== "linux") return skipTest(context, NEEDS_LINUX);
  using gateways = await startGateways();
  const { port, invitation, last: { authority } } = gateways;
  const target = { host: NAME, port, servername: GATEWAY_SERVER_NAME, protocols: [JOIN_PROTOCOL] };
  const stream = await createTlsAdapter().connect({ ...target, authority });
  stream.write("\n");
  const [response] = await once(stream, "data");
  stream.destroy();
  assert.equal(JSON.parse(String(response)).refusal, HOSTS[2]);
  assert.equal(await probeGateway(`${NAME}:${port}`, authority), true);
  await assert.rejects(createTlsAdapter().connect({ ...target, authority: invitation.authority }), /certificate/i);
});

test("finds the address that has a voucher for an invitation whose issuer is gone", async (context) => {
  if (process.platform !== "linux") return skipTest(context, NEEDS_LINUX);
  using gateways = await startGateways();
  const { invitation, last } = gateways;
  const found = await findGateways(invitation, new AbortController().signal);
  assert.deepEqual(found, { addresses: invitation.addresses, authorities: [last.authority] });
});
