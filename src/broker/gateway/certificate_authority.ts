/** The certificates of a door: an authority of its own, whose certificate every invitation carries, and one for the door. */
import { Buffer } from "node:buffer";
import { randomUUID } from "node:crypto";
import { DOOR_NAME } from "../../nats/address.ts";

const YEARS = 30;
const YEAR_MS = 365 * 24 * 60 * 60 * 1_000;
/** clocks of two machines differ */
const EARLIER_MS = 24 * 60 * 60 * 1_000;
const ALGORITHM = { name: "ECDSA", namedCurve: "P-256", hash: "SHA-256" };

/** In PEM. */
export interface Certificates {
  readonly authority: string;
  readonly certificate: string;
  readonly key: string;
}

/** The authority's key is not kept: there is nothing else for it to sign. */
export async function makeCertificates(now = Date.now()): Promise<Certificates> {
  // read only here, since they take 100 ms
  await import("reflect-metadata");
  const x509 = await import("@peculiar/x509");
  const { BasicConstraintsExtension, ExtendedKeyUsage, ExtendedKeyUsageExtension, KeyUsageFlags, KeyUsagesExtension } =
    x509;
  const generate = () => crypto.subtle.generateKey(ALGORITHM, true, ["sign", "verify"]) as Promise<CryptoKeyPair>;
  const [authorityKeys, keys] = [await generate(), await generate()];
  const validity = {
    notBefore: new Date(now - EARLIER_MS),
    notAfter: new Date(now + YEARS * YEAR_MS),
    signingAlgorithm: ALGORITHM,
  };
  const authority = await x509.X509CertificateGenerator.createSelfSigned({
    ...validity,
    // of several authorities with one name, Bun tries one only
    name: `CN=Marmot door ${randomUUID()}`,
    keys: authorityKeys,
    extensions: [
      new BasicConstraintsExtension(true, 0, true),
      new KeyUsagesExtension(KeyUsageFlags.keyCertSign, true),
    ],
  });
  const certificate = await x509.X509CertificateGenerator.create({
    ...validity,
    subject: `CN=${DOOR_NAME}`,
    issuer: authority.subject,
    publicKey: keys.publicKey,
    signingKey: authorityKeys.privateKey,
    extensions: [
      new x509.SubjectAlternativeNameExtension([{ type: "dns", value: DOOR_NAME }]),
      new ExtendedKeyUsageExtension([ExtendedKeyUsage.serverAuth]),
    ],
  });
  const key = await crypto.subtle.exportKey("pkcs8", keys.privateKey);
  return {
    authority: pemOf("CERTIFICATE", authority.rawData),
    certificate: pemOf("CERTIFICATE", certificate.rawData),
    key: pemOf("PRIVATE KEY", key),
  };
}

const PEM_LINE = /.{1,64}/g;

export function pemOf(label: string, data: ArrayBuffer | Uint8Array): string {
  const text = Buffer.from(data as Uint8Array).toString("base64").match(PEM_LINE)!.join("\n");
  return `-----BEGIN ${label}-----\n${text}\n-----END ${label}-----\n`;
}

/** @returns the bytes of the first object in a PEM file */
export function bytesOfPem(pem: string): Uint8Array {
  return Buffer.from(pem.replace(/-----[^-]+-----|\s/g, ""), "base64");
}
