/**
 * Reloads a broker's configuration through its system account. Windows has no SIGHUP, and `nats-server --signal` only
 * reaches a server that is installed as a Windows service.
 */
import * as v from "valibot";
import { createFileAuthenticator } from "../../nats/credentials.ts";
import { connectTransport, LOCAL_REQUEST_OPTIONS } from "../../nats/transport.ts";
import type { InspectorTarget } from "./cluster_view.ts";
import { disconnectOnExit } from "../../nats/disposal.ts";

const TIMEOUT_MS = 10_000;

const responseSchema = v.object({ error: v.optional(v.object({ description: v.string() })) });

/** Resolves once the broker has applied its configuration file. Rejects if it is unreachable or rejects the file. */
export async function requestReload({ url, systemCredentialsFile, tls }: InspectorTarget): Promise<void> {
  const connection = await connectTransport({
    ...LOCAL_REQUEST_OPTIONS,
    name: "marmot reload",
    servers: url,
    timeout: TIMEOUT_MS,
    reconnect: false,
    authenticator: createFileAuthenticator(systemCredentialsFile),
    ...(tls === undefined ? {} : { tls }),
  });
  await using _connection = disconnectOnExit(connection);
  const subject = `$SYS.REQ.SERVER.${connection.info?.server_id}.RELOAD`;
  const { error } = v.parse(responseSchema, (await connection.request(subject, "", { timeout: TIMEOUT_MS })).json());
  if (error !== undefined) throw new Error(`the broker rejected its new configuration: ${error.description}`);
}
