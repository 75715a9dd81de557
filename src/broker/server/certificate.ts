/** Validates the user-supplied TLS certificate of the embedded broker and reloads it when it is renewed. */
import { createPrivateKey, createPublicKey } from "node:crypto";
import { isIP } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import type { X509Certificate } from "@peculiar/x509";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { readPem } from "../../nats/credentials.ts";
import type { NatsTls } from "../../nats/options.ts";

/** How often the certificate files are checked for changes. */
const LOOK_MS = 5_000;
const CERTIFICATES = /-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----/gs;
const PRIVATE_KEY = /-----BEGIN ([A-Z ]*PRIVATE KEY)-----.+?-----END \1-----/s;

/** Paths of the PEM files. The CA certificate verifies this broker's certificate and those of its peers. */
export type CertificateFiles = Required<NatsTls>;

/** The validated contents of the certificate files. */
interface Checked {
  readonly content: string;
  /** The host names and IP addresses that the certificate covers. Never empty. */
  readonly names: readonly string[];
  readonly expires: Date;
}

export class OwnCertificate implements CertificateFiles {
  readonly caFile: string;
  readonly certFile: string;
  readonly keyFile: string;

  private constructor(
    private readonly files: CertificateFiles,
    private readonly isMutual: boolean,
    private checked: Checked,
  ) {
    ({ caFile: this.caFile, certFile: this.certFile, keyFile: this.keyFile } = files);
  }

  /**
   * Reads and validates the certificate files.
   * @param isMutual true if brokers also present the certificate to each other as a client certificate
   * @throws MarmotError (usage) that names the invalid file and its flag
   */
  static async read(files: CertificateFiles, isMutual: boolean, now: number = Date.now()): Promise<OwnCertificate> {
    return new OwnCertificate(files, isMutual, await check(files, isMutual, now));
  }

  /** A host name or IP address that the certificate covers. */
  get name(): string {
    return this.checked.names[0]!.replace("*", "marmot");
  }

  isFor(host: string): boolean {
    const anyLabel = host.replace(/^[^.]+/, "*");
    return this.checked.names.some((name) => name === host || (isIP(host) === 0 && name === anyLabel));
  }

  /**
   * TLS options for local clients, whose loopback address need not be in the certificate. The host name is a getter
   * that is read at each connection attempt, because a renewed certificate may cover a different name.
   */
  get local(): NatsTls {
    const name = () => this.name;
    return {
      caFile: this.caFile,
      get host() {
        return name();
      },
      get servername() {
        return isIP(name()) === 0 ? name() : "";
      },
    } as NatsTls;
  }

  /**
   * Polls the files and applies a renewed certificate, until the signal is aborted.
   * @param reload makes the broker reread the files
   */
  async follow(reload: () => Promise<void>, log: Log, signal: AbortSignal): Promise<void> {
    let said = "";
    while (await sleep(LOOK_MS, true, { signal }).catch(() => false)) {
      try {
        if (contentOf(this.files) === this.checked.content) continue;
        const renewed = await check(this.files, this.isMutual, Date.now());
        await reload();
        this.checked = renewed;
        said = "";
        log.info("embedded broker certificate reloaded", { expires: renewed.expires.toISOString() });
      } catch (error) {
        // This can be temporary, because the certificate and key are not replaced atomically.
        const reason = errorMessage(error);
        if (reason !== said) {
          log.warn("cannot load the new certificate; embedded broker keeps the current one", { reason });
        }
        said = reason;
      }
    }
  }
}

function contentOf({ certFile, keyFile, caFile }: CertificateFiles): string {
  return [
    readPem(certFile, "--tls-cert", "CERTIFICATE"),
    readPem(keyFile, "--tls-key", "PRIVATE KEY"),
    readPem(caFile, "--tls-ca", "CERTIFICATE"),
  ].join("\n");
}

/**
 * Validates the certificate, key and CA. nats-server reports only some of these problems, with less helpful messages.
 * The others would not appear until a node tries to connect.
 */
async function check(files: CertificateFiles, isMutual: boolean, now: number): Promise<Checked> {
  const { certFile, keyFile, caFile } = files;
  const content = contentOf(files);
  const chain = await certificatesIn(certFile, "--tls-cert");
  const own = chain[0]!;
  requireValid(own, certFile, "--tls-cert", now);
  if (!publicKeyIn(keyFile).equals(new Uint8Array(own.publicKey.rawData))) {
    throw unusable(
      keyFile,
      `the key does not match the certificate in ${certFile}`,
      "Use a matching certificate and key",
    );
  }
  const authority = await authorityOf(chain, await certificatesIn(caFile, "--tls-ca"));
  if (authority === undefined) {
    const advice = "Set --tls-ca to the issuing CA, and append any intermediate certificates to the certificate file";
    throw unusable(certFile, `the certificate is not signed by a CA in ${caFile}`, advice);
  }
  requireValid(authority, caFile, "--tls-ca", now);
  const { ExtendedKeyUsage, ExtendedKeyUsageExtension, SubjectAlternativeNameExtension } = await x509();
  const usages = own.getExtension(ExtendedKeyUsageExtension)?.usages;
  if (isMutual && usages?.includes(ExtendedKeyUsage.clientAuth) === false) {
    const advice = "Clustered brokers need a certificate that allows both serverAuth and clientAuth";
    throw unusable(certFile, "the certificate does not allow client authentication", advice);
  }
  const alternatives = own.getExtension(SubjectAlternativeNameExtension)?.names.items ?? [];
  const names = alternatives.filter(({ type }) => type === "dns" || type === "ip").map(({ value }) => value);
  if (names.length === 0) {
    const advice =
      "Issue a certificate whose subjectAltName contains the name or address that other nodes use for this node";
    throw unusable(certFile, "the certificate has no host name or IP address", advice);
  }
  return { content, names, expires: own.notAfter };
}

async function x509(): Promise<typeof import("@peculiar/x509")> {
  // These modules take 100 ms to load, so they are imported on demand.
  await import("reflect-metadata");
  return await import("@peculiar/x509");
}

async function certificatesIn(file: string, flag: string): Promise<X509Certificate[]> {
  const { X509Certificate } = await x509();
  const found = readPem(file, flag, "CERTIFICATE").match(CERTIFICATES) ?? [];
  try {
    if (found.length > 0) return found.map((pem) => new X509Certificate(pem));
  } catch {
    // A malformed certificate is reported below, like a truncated one.
  }
  throw unusable(file, "it contains a malformed certificate", `Specify a different file with ${flag}`);
}

function requireValid({ notBefore, notAfter }: X509Certificate, file: string, flag: string, now: number): void {
  const advice = `Renew it, or specify a different file with ${flag}`;
  if (notAfter.getTime() <= now) throw unusable(file, `the certificate expired at ${notAfter.toISOString()}`, advice);
  if (notBefore.getTime() <= now) return;
  throw unusable(file, `the certificate is not valid before ${notBefore.toISOString()}`, "Check this machine's clock");
}

/** Derives the public key from a private key file, in the SPKI encoding that certificates use. */
function publicKeyIn(file: string): Buffer {
  const pem = PRIVATE_KEY.exec(readPem(file, "--tls-key", "PRIVATE KEY"))?.[0] ?? "";
  try {
    return createPublicKey(createPrivateKey(pem)).export({ type: "spki", format: "der" });
  } catch (cause) {
    const state = `the private key cannot be read (${errorMessage(cause)})`;
    throw unusable(file, state, "Set --tls-key to a key without a passphrase");
  }
}

/** Returns the CA that signed a chain, which is a leaf certificate followed by its intermediates. */
async function authorityOf(
  [own, ...between]: readonly X509Certificate[],
  authorities: readonly X509Certificate[],
): Promise<X509Certificate | undefined> {
  let current: X509Certificate | undefined = own;
  for (let left = between.length; current !== undefined && left >= 0; left--) {
    const authority = await signerOf(current, authorities);
    if (authority !== undefined) return authority;
    current = await signerOf(current, between);
  }
  return undefined;
}

async function signerOf(
  signed: X509Certificate,
  among: readonly X509Certificate[],
): Promise<X509Certificate | undefined> {
  for (const other of among) {
    if (other.subject !== signed.issuer) continue;
    if (await signed.verify({ publicKey: other.publicKey, signatureOnly: true })) return other;
  }
  return undefined;
}

function unusable(file: string, state: string, advice: string): MarmotError {
  return new MarmotError(`Cannot use ${file}: ${state}. ${advice}.`, EXIT.usage);
}
