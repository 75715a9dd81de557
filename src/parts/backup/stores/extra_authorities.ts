/** Makes `fetch` trust the private CAs that the environment names. The runtimes each honor different variables. */
import { env, versions } from "node:process";
import { unlessFailing } from "../../../core/errors.ts";
import { readOptionFile } from "../../../runtime/files.ts";

const VARIABLES = ["NODE_EXTRA_CA_CERTS", "AWS_CA_BUNDLE", "SSL_CERT_FILE"];
const CERTIFICATE = /-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----/g;

let options: Promise<object> | undefined;

/** Returns the options that add these CAs to the default ones. On Node, only its own variable applies. */
export function getTrustOptions(): Promise<object> {
  return options ??= createOptions(VARIABLES.flatMap((name) => readCertificates(env[name])));
}

async function createOptions(certificates: string[]): Promise<object> {
  if (certificates.length === 0) return {};
  if (versions.deno !== undefined) return { client: Deno.createHttpClient({ caCerts: certificates }) };
  return { tls: { ca: [...(await import("node:tls")).rootCertificates, ...certificates] } };
}

function readCertificates(path: string | undefined): string[] {
  // The variable may be meant for another program. If the CA is needed, the request fails and names the variable.
  return unlessFailing(() => path ? readOptionFile(path).toString().match(CERTIFICATE) ?? [] : []) ?? [];
}
