/** Creates and reads a gateway's certificates: a private CA, which every invitation includes, and a server certificate. */
import { Buffer } from "node:buffer";
import { randomUUID, X509Certificate } from "node:crypto";
import { GATEWAY_SERVER_NAME } from "../../nats/address.ts";
import { CERTIFICATE_PATTERN } from "../server/certificate.ts";

/** Members pin the CA, so a limit would only lock them out after a wrong date on either side. */
const ALWAYS = { notBefore: new Date(0), notAfter: new Date("9999-12-31T23:59:59Z") };
const ALGORITHM = { name: "ECDSA", namedCurve: "P-256", hash: "SHA-256" };

/** The CA certificate, server certificate and server key, in PEM format. */
export interface GatewayCertificates {
  readonly authority: string;
  readonly certificate: string;
  readonly key: string;
}

/** Creates a CA and a server certificate. The CA's key is discarded, because it never signs anything else. */
export async function createGatewayCertificates(period: typeof ALWAYS = ALWAYS): Promise<GatewayCertificates> {
  // These modules take 100 ms to load, so they are imported on demand.
  await import("reflect-metadata");
  const x509 = await import("@peculiar/x509");
  const { BasicConstraintsExtension, ExtendedKeyUsage, ExtendedKeyUsageExtension, KeyUsageFlags, KeyUsagesExtension } =
    x509;
  const generateKeyPair = () =>
    crypto.subtle.generateKey(ALGORITHM, true, ["sign", "verify"]) as Promise<CryptoKeyPair>;
  const [authorityKeys, keys] = [await generateKeyPair(), await generateKeyPair()];
  const validity = { ...period, signingAlgorithm: ALGORITHM };
  const authority = await x509.X509CertificateGenerator.createSelfSigned({
    ...validity,
    // The name must be unique, because Bun tries only one of several CAs that share a name.
    name: `CN=Marmot door ${randomUUID()}`,
    keys: authorityKeys,
    extensions: [
      new BasicConstraintsExtension(true, 0, true),
      new KeyUsagesExtension(KeyUsageFlags.keyCertSign, true),
    ],
  });
  const certificate = await x509.X509CertificateGenerator.create({
    ...validity,
    subject: `CN=${GATEWAY_SERVER_NAME}`,
    issuer: authority.subject,
    publicKey: keys.publicKey,
    signingKey: authorityKeys.privateKey,
    extensions: [
      new x509.SubjectAlternativeNameExtension([{ type: "dns", value: GATEWAY_SERVER_NAME }]),
      new ExtendedKeyUsageExtension([ExtendedKeyUsage.serverAuth]),
    ],
  });
  const key = await crypto.subtle.exportKey("pkcs8", keys.privateKey);
  return {
    authority: encodePem("CERTIFICATE", authority.rawData),
    certificate: encodePem("CERTIFICATE", certificate.rawData),
    key: encodePem("PRIVATE KEY", key),
  };
}

const PEM_LINE_PATTERN = /.{1,64}/g;

export function encodePem(label: string, data: ArrayBuffer | Uint8Array): string {
  const text = Buffer.from(data as Uint8Array).toString("base64").match(PEM_LINE_PATTERN)!.join("\n");
  return `-----BEGIN ${label}-----\n${text}\n-----END ${label}-----\n`;
}

/** Decodes a PEM text that contains a single object. */
export function decodePem(pem: string): Uint8Array {
  return Buffer.from(pem.replace(/-----[^-]+-----|\s/g, ""), "base64");
}

/**
 * Describes the skew if this machine's clock is outside the validity period of the CA certificates. A bundle may retain
 * expired certificates, so those count only if it has no others. Deno reports such skew as an untrusted CA.
 * @param authorities the CA certificates, in PEM format
 */
export function describeClockSkew(authorities: string, now: number = Date.now()): string | undefined {
  const periods = (authorities.match(CERTIFICATE_PATTERN) ?? []).flatMap(readValidity);
  const start = Math.max(...periods.map(({ from }) => from));
  const end = Math.max(...periods.map(({ to }) => to));
  const clock = `this machine's date is ${formatDate(now)}`;
  if (now < start) return `clock skew: ${clock}, but the CA certificate is valid only from ${formatDate(start)}`;
  if (periods.length === 0 || now <= end) return undefined;
  return `clock skew or an expired CA: ${clock}, but the CA certificate was valid only until ${formatDate(end)}`;
}

function readValidity(pem: string): { from: number; to: number }[] {
  try {
    const { validFrom, validTo } = new X509Certificate(pem);
    return [{ from: Date.parse(validFrom), to: Date.parse(validTo) }];
  } catch {
    // The TLS handshake reports a malformed certificate.
    return [];
  }
}

/** Omits the time of day, because callers suppress repeated errors by their text. */
function formatDate(time: number): string {
  return new Date(time).toISOString().split("T")[0]!;
}
