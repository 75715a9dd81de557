/** A certificate of the user's that the embedded broker shows: checked before it is used, and renewed in place. */
import { createPrivateKey, createPublicKey } from "node:crypto";
import { isIP } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import type { X509Certificate } from "@peculiar/x509";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { readPem } from "../../nats/credentials.ts";
import type { NatsTls } from "../../nats/options.ts";

/** How often the files are compared with those in use, ms */
const LOOK_MS = 5_000;
const CERTIFICATES = /-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----/gs;
const PRIVATE_KEY = /-----BEGIN ([A-Z ]*PRIVATE KEY)-----.+?-----END \1-----/s;

/** In PEM. The authority's is for whoever checks the certificate, and for the certificates of other brokers. */
export type CertificateFiles = Required<NatsTls>;

/** The files as they are at one time. */
interface Checked {
  readonly content: string;
  /** hosts that the certificate is for; at least one */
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

  /** @param isMutual whether brokers show it to each other @throws MarmotError (usage) that names the file and its flag */
  static async read(files: CertificateFiles, isMutual: boolean, now: number = Date.now()): Promise<OwnCertificate> {
    return new OwnCertificate(files, isMutual, await check(files, isMutual, now));
  }

  /** A host that it is for. */
  get name(): string {
    return this.checked.names[0]!.replace("*", "marmot");
  }

  isFor(host: string): boolean {
    const anyLabel = host.replace(/^[^.]+/, "*");
    return this.checked.names.some((name) => name === host || (isIP(host) === 0 && name === anyLabel));
  }

  /**
   * For connections of this machine, which call the broker by an address that the certificate need not be for. They read it at
   * each attempt: a renewed certificate may be for another name.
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

  /** Until the signal is aborted. @param reload makes the broker read the files again */
  async follow(reload: () => Promise<void>, log: Log, signal: AbortSignal): Promise<void> {
    let said = "";
    while (await sleep(LOOK_MS, true, { signal }).catch(() => false)) {
      try {
        if (contentOf(this.files) === this.checked.content) continue;
        const renewed = await check(this.files, this.isMutual, Date.now());
        await reload();
        this.checked = renewed;
        said = "";
        log.info("The embedded broker uses the renewed certificate", { expires: renewed.expires.toISOString() });
      } catch (error) {
        // one file may be written before the other
        const reason = errorMessage(error);
        if (reason !== said) {
          log.warn("The embedded broker keeps its certificate: the new one can't be used", { reason });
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

/** nats-server finds some of this out, too, but in its own words, and the rest is found out by the nodes that connect. */
async function check(files: CertificateFiles, isMutual: boolean, now: number): Promise<Checked> {
  const { certFile, keyFile, caFile } = files;
  const content = contentOf(files);
  const chain = await certificatesIn(certFile, "--tls-cert");
  const own = chain[0]!;
  requireValid(own, certFile, "--tls-cert", now);
  if (!publicKeyIn(keyFile).equals(new Uint8Array(own.publicKey.rawData))) {
    throw unusable(keyFile, `it is not the key of the certificate in ${certFile}`, "Give the two that belong together");
  }
  const authority = await authorityOf(chain, await certificatesIn(caFile, "--tls-ca"));
  if (authority === undefined) {
    const advice = "Give its authority with --tls-ca, and put the certificates between the two into the file";
    throw unusable(certFile, `no certificate in ${caFile} has signed it`, advice);
  }
  requireValid(authority, caFile, "--tls-ca", now);
  const { ExtendedKeyUsage, ExtendedKeyUsageExtension, SubjectAlternativeNameExtension } = await x509();
  const usages = own.getExtension(ExtendedKeyUsageExtension)?.usages;
  if (isMutual && usages?.includes(ExtendedKeyUsage.clientAuth) === false) {
    const advice = "Brokers of a cluster need one for both (serverAuth and clientAuth)";
    throw unusable(certFile, "its certificate is for servers only", advice);
  }
  const alternatives = own.getExtension(SubjectAlternativeNameExtension)?.names.items ?? [];
  const names = alternatives.filter(({ type }) => type === "dns" || type === "ip").map(({ value }) => value);
  if (names.length === 0) {
    const advice = "Make one with the name or address by which other nodes reach this one (subjectAltName)";
    throw unusable(certFile, "its certificate is for no host", advice);
  }
  return { content, names, expires: own.notAfter };
}

async function x509(): Promise<typeof import("@peculiar/x509")> {
  // read only here, since they take 100 ms
  await import("reflect-metadata");
  return await import("@peculiar/x509");
}

async function certificatesIn(file: string, flag: string): Promise<X509Certificate[]> {
  const { X509Certificate } = await x509();
  const found = readPem(file, flag, "CERTIFICATE").match(CERTIFICATES) ?? [];
  try {
    if (found.length > 0) return found.map((pem) => new X509Certificate(pem));
  } catch {
    // the same as one that is cut short
  }
  throw unusable(file, "a certificate in it is damaged", `Give another file with ${flag}`);
}

function requireValid({ notBefore, notAfter }: X509Certificate, file: string, flag: string, now: number): void {
  const advice = `Renew it, or give another file with ${flag}`;
  if (notAfter.getTime() <= now) throw unusable(file, `its certificate expired at ${notAfter.toISOString()}`, advice);
  if (notBefore.getTime() <= now) return;
  throw unusable(file, `its certificate is valid from ${notBefore.toISOString()} on`, "Check this machine's clock");
}

/** @returns as certificates hold it (SPKI) */
function publicKeyIn(file: string): Buffer {
  const pem = PRIVATE_KEY.exec(readPem(file, "--tls-key", "PRIVATE KEY"))?.[0] ?? "";
  try {
    return createPublicKey(createPrivateKey(pem)).export({ type: "spki", format: "der" });
  } catch (cause) {
    const state = `its key can't be read (${errorMessage(cause)})`;
    throw unusable(file, state, "Give one without a passphrase, with --tls-key");
  }
}

/** @param chain the certificate, and those between it and the authority */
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
