/** Which store an address means: a folder, a bucket of S3, or a folder that is reached by WebDAV or SFTP. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import { FolderStore } from "./filesystem.ts";
import { S3Store } from "./s3.ts";
import { SealedStore } from "./encrypted.ts";
import { SftpStore } from "./sftp.ts";
import { WebDavStore } from "./webdav.ts";

const DEFAULT_REGION = "us-east-1";

/** The key of S3, for which the variables of Amazon's own tools do as well, or user and password of WebDAV; and the passphrase. */
export interface StoreLogin {
  readonly keyId?: string | undefined;
  readonly secret?: string | undefined;
  /** encrypts what is stored; undefined for a store that is not encrypted */
  readonly passphrase?: string | undefined;
  readonly variables: Readonly<Record<string, string | undefined>>;
}

/**
 * @param address `/backup`, `file:///backup`, `s3://BUCKET/PREFIX?region=…&endpoint=https://…`, `webdavs://HOST/PATH` or
 * `sftp://USER@HOST/PATH?key=…&known-hosts=…`
 * @throws MarmotError (usage)
 */
export function openStore(address: string, login: StoreLogin): Store {
  return new SealedStore(openPlain(address, login), login.passphrase);
}

function openPlain(address: string, login: StoreLogin): Store {
  if (!/^\w+:\/\//.test(address)) return new FolderStore(address);
  const url = URL.parse(address);
  if (url?.protocol === "file:") return new FolderStore(decodeURIComponent(url.pathname));
  const open = url === null || url.hostname === "" ? undefined : KINDS[url.protocol];
  if (open !== undefined) return open(url!, login);
  throw refusal(address, "it is neither a folder nor s3://BUCKET/PREFIX, webdavs://HOST/PATH or sftp://USER@HOST/PATH");
}

const KINDS: Readonly<Record<string, (url: URL, login: StoreLogin) => Store>> = {
  "s3:": openS3,
  "webdav:": openWebDav,
  "webdavs:": openWebDav,
  "sftp:": openSftp,
};

function openWebDav(url: URL, { keyId, secret }: StoreLogin): Store {
  requireKnown(url, []);
  const user = url.username === "" ? keyId : decodeURIComponent(url.username);
  if (user !== undefined && secret === undefined) {
    throw refusal(url.href, "it has a user and no password. Give --store-secret-file");
  }
  const scheme = url.protocol === "webdavs:" ? "https" : "http";
  const path = url.pathname.replace(/\/*$/, "/");
  return new WebDavStore({
    url: `${scheme}://${url.host}${path}`,
    description: `${url.protocol}//${url.host}${path}`,
    user,
    password: secret,
  });
}

function openSftp(url: URL, { keyId, secret }: StoreLogin): Store {
  requireKnown(url, ["key", "known-hosts"]);
  if (keyId !== undefined || secret !== undefined) {
    throw refusal(url.href, "SFTP takes no password. Give a user in the address, and key=FILE if ssh needs it");
  }
  const path = decodeURIComponent(url.pathname).replace(/(?<=.)\/+$/, "");
  const user = url.username === "" ? "" : `${decodeURIComponent(url.username)}@`;
  return new SftpStore({
    host: user + url.hostname.replace(/^\[|\]$/g, ""),
    port: url.port === "" ? undefined : url.port,
    // as curl has it: from where the server lets the user in
    folder: path === "/~" ? "." : path.replace(/^\/~\//, ""),
    key: url.searchParams.get("key") ?? undefined,
    knownHosts: url.searchParams.get("known-hosts") ?? undefined,
  });
}

function requireKnown(url: URL, names: readonly string[]): void {
  const unknown = [...url.searchParams.keys()].find((name) => !names.includes(name));
  if (unknown === undefined) return;
  const may = names.length === 0 ? "" : `. It may say ${names.map((name) => `${name}=`).join(" and ")}`;
  throw refusal(url.href, `${unknown} means nothing${may}`);
}

function openS3(url: URL, { keyId, secret, variables }: StoreLogin): Store {
  requireKnown(url, ["region", "endpoint"]);
  const endpoint = url.searchParams.get("endpoint") ?? variables.AWS_ENDPOINT_URL;
  if (endpoint !== undefined && !/^https?:\/\//.test(endpoint)) {
    throw refusal(url.href, "its endpoint is no http:// or https:// address");
  }
  const login = {
    keyId: keyId ?? variables.AWS_ACCESS_KEY_ID,
    secret: secret ?? variables.AWS_SECRET_ACCESS_KEY,
    sessionToken: keyId === undefined ? variables.AWS_SESSION_TOKEN : undefined,
  };
  if (!login.keyId || !login.secret) {
    throw refusal(
      url.href,
      "it needs a key. Give --store-key-id and --store-secret-file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    );
  }
  const path = decodeURIComponent(url.pathname).replace(/^\/+|\/+$/g, "");
  return new S3Store({
    bucket: url.hostname,
    prefix: path === "" ? "" : `${path}/`,
    region: url.searchParams.get("region") ?? variables.AWS_REGION ?? DEFAULT_REGION,
    endpoint,
    ...login,
    keyId: login.keyId,
    secret: login.secret,
  });
}

/** @param address shown without a password */
function refusal(address: string, state: string): MarmotError {
  const shown = address.replace(/\?.*/s, "").replace(/(?<=^\w+:\/\/[^/]*?):[^/]*@/, "@");
  return new MarmotError(`Cannot use the store ${shown}: ${state}.`, EXIT.usage);
}
