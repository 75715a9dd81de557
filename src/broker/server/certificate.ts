/** Validates the user-supplied TLS certificate of the embedded broker and reloads it when it is renewed. */
import { createPrivateKey, createPublicKey } from "node:crypto";
import { isIP } from "node:net";
import type { X509Certificate } from "@peculiar/x509";
import { sleepUnlessAborted } from "../../core/async.ts";
import { errorMessage, EXIT, MarmotError, unlessFailing } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { readPem } from "../../nats/credentials.ts";
import type { NatsTls } from "../../nats/options.ts";
import { systemClock } from "../../runtime/system_runtime.ts";

/** How often the certificate files are checked for changes. */
const POLL_INTERVAL_MS = 5_000;
export const CERTIFICATE_PATTERN = /-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----/gs;
const PRIVATE_KEY_PATTERN = /-----BEGIN ([A-Z ]*PRIVATE KEY)-----.+?-----END \1-----/s;

/** Paths of the PEM files. The CA certificate verifies this broker's certificate and those of its peers. */
export type CertificateFiles = Required<NatsTls>;

/** The validated contents of the certificate files. */
interface ValidatedCertificate {
  readonly content: string;
  /** The host names and IP addresses that the certificate covers. Never empty. */
  readonly names: readonly string[];
  readonly expires: Date;
}

export class BrokerCertificate implements CertificateFiles {
  readonly caFile: string;
  readonly certFile: string;
  readonly keyFile: string;

  private constructor(
    private readonly files: CertificateFiles,
    private readonly isMutual: boolean,
    private validated: ValidatedCertificate,
  ) {
    ({ caFile: this.caFile, certFile: this.certFile, keyFile: this.keyFile } = files);
  }

  /**
   * Reads and validates the certificate files.
   * @param isMutual true if brokers also present the certificate to each other as a client certificate
   * @throws MarmotError (usage) that names the invalid file and its flag
   */
  static async read(files: CertificateFiles, isMutual: boolean, now: number = Date.now()): Promise<BrokerCertificate> {
    return new BrokerCertificate(files, isMutual, await validateCertificate(files, isMutual, now));
  }

  /** A host name or IP address that the certificate covers. */
  get name(): string {
    return this.validated.names[0]!.replace("*", "marmot");
  }

  isFor(host: string): boolean {
    const wildcard = host.replace(/^[^.]+/, "*");
    return this.validated.names.some((name) => name === host || (isIP(host) === 0 && name === wildcard));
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
    let lastLoggedReason = "";
    while (await sleepUnlessAborted(systemClock, POLL_INTERVAL_MS, signal)) {
      try {
        if (readCertificateFiles(this.files) === this.validated.content) continue;
        const renewed = await validateCertificate(this.files, this.isMutual, Date.now());
        await reload();
        this.validated = renewed;
        lastLoggedReason = "";
        log.info("embedded broker certificate reloaded", { expires: renewed.expires.toISOString() });
      } catch (error) {
        // This can be temporary, because the certificate and key are not replaced atomically.
        const reason = errorMessage(error);
        if (reason !== lastLoggedReason) {
          log.warn("cannot load the new certificate; embedded broker keeps the current one", { reason });
        }
        lastLoggedReason = reason;
      }
    }
  }
}

function readCertificateFiles({ certFile, keyFile, caFile }: CertificateFiles): string {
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
async function validateCertificate(
  files: CertificateFiles,
  isMutual: boolean,
  now: number,
): Promise<ValidatedCertificate> {
  const { certFile, keyFile, caFile } = files;
  const content = readCertificateFiles(files);
  const chain = await readCertificates(certFile, "--tls-cert");
  const leaf = chain[0]!;
  requireValidityPeriod(leaf, certFile, "--tls-cert", now);
  if (!readPublicKey(keyFile).equals(new Uint8Array(leaf.publicKey.rawData))) {
    throw invalidFileError(
      keyFile,
      `the key does not match the certificate in ${certFile}`,
      "Use a matching certificate and key",
    );
  }
  const authority = await findAuthority(chain, await readCertificates(caFile, "--tls-ca"));
  if (authority === undefined) {
    const advice = "Set --tls-ca to the issuing CA, and append any intermediate certificates to the certificate file";
    throw invalidFileError(certFile, `the certificate is not signed by a CA in ${caFile}`, advice);
  }
  requireValidityPeriod(authority, caFile, "--tls-ca", now);
  const { ExtendedKeyUsage, ExtendedKeyUsageExtension, SubjectAlternativeNameExtension } = await loadX509();
  const usages = leaf.getExtension(ExtendedKeyUsageExtension)?.usages;
  if (isMutual && usages?.includes(ExtendedKeyUsage.clientAuth) === false) {
    const advice = "Clustered brokers need a certificate that allows both serverAuth and clientAuth";
    throw invalidFileError(certFile, "the certificate does not allow client authentication", advice);
  }
  const alternatives = leaf.getExtension(SubjectAlternativeNameExtension)?.names.items ?? [];
  const names = alternatives.filter(({ type }) => type === "dns" || type === "ip").map(({ value }) => value);
  if (names.length === 0) {
    const advice =
      "Issue a certificate whose subjectAltName contains the name or address that other nodes use for this node";
    throw invalidFileError(certFile, "the certificate has no host name or IP address", advice);
  }
  return { content, names, expires: leaf.notAfter };
}

async function loadX509(): Promise<typeof import("@peculiar/x509")> {
  // These modules take 100 ms to load, so they are imported on demand.
  await import("reflect-metadata");
  return await import("@peculiar/x509");
}

async function readCertificates(file: string, flag: string): Promise<X509Certificate[]> {
  const { X509Certificate } = await loadX509();
  const found = readPem(file, flag, "CERTIFICATE").match(CERTIFICATE_PATTERN) ?? [];
  // A malformed certificate is reported like a truncated one.
  const certificates = unlessFailing(() => found.map((pem) => new X509Certificate(pem))) ?? [];
  if (certificates.length > 0) return certificates;
  throw invalidFileError(file, "it contains a malformed certificate", `Specify a different file with ${flag}`);
}

function requireValidityPeriod(
  { notBefore, notAfter }: X509Certificate,
  file: string,
  flag: string,
  now: number,
): void {
  const advice = `Renew it, or specify a different file with ${flag}`;
  if (notAfter.getTime() <= now) {
    throw invalidFileError(file, `the certificate expired at ${notAfter.toISOString()}`, advice);
  }
  if (notBefore.getTime() <= now) return;
  throw invalidFileError(
    file,
    `the certificate is not valid before ${notBefore.toISOString()}`,
    "Check this machine's clock",
  );
}

/** Derives the public key from a private key file, in the SPKI encoding that certificates use. */
function readPublicKey(file: string): Buffer {
  const pem = PRIVATE_KEY_PATTERN.exec(readPem(file, "--tls-key", "PRIVATE KEY"))?.[0] ?? "";
  try {
    return createPublicKey(createPrivateKey(pem)).export({ type: "spki", format: "der" });
  } catch (cause) {
    const problem = `the private key cannot be read (${errorMessage(cause)})`;
    throw invalidFileError(file, problem, "Set --tls-key to a key without a passphrase");
  }
}

/** Returns the CA that signed a chain, which is a leaf certificate followed by its intermediates. */
async function findAuthority(
  [leaf, ...intermediates]: readonly X509Certificate[],
  authorities: readonly X509Certificate[],
): Promise<X509Certificate | undefined> {
  let current: X509Certificate | undefined = leaf;
  for (let remaining = intermediates.length; current !== undefined && remaining >= 0; remaining--) {
    const authority = await findIssuer(current, authorities);
    if (authority !== undefined) return authority;
    current = await findIssuer(current, intermediates);
  }
  return undefined;
}

async function findIssuer(
  signed: X509Certificate,
  candidates: readonly X509Certificate[],
): Promise<X509Certificate | undefined> {
  for (const candidate of candidates) {
    if (candidate.subject !== signed.issuer) continue;
    if (await signed.verify({ publicKey: candidate.publicKey, signatureOnly: true })) return candidate;
  }
  return undefined;
}

function invalidFileError(file: string, problem: string, advice: string): MarmotError {
  return new MarmotError(`Cannot use ${file}: ${problem}. ${advice}.`, EXIT.usage);
}
