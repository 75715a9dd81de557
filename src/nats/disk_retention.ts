/** Lowers the default size limit of the streams to fit an embedded broker's disk, and raises it when space returns. */
import type { JetStreamManager, StreamConfig, StreamInfo } from "@nats-io/jetstream";
import type { BrokerDisk } from "../core/broker_interface.ts";
import type { Log } from "../core/runtime_interface.ts";
import { failTo } from "./errors.ts";
import { buildResumeUpdate } from "./stream_pause.ts";

/** Stream metadata: the limit that was derived from a disk, and the server that has this disk. */
const LIMIT_KEY = "marmot.disk_limit";
const SERVER_KEY = "marmot.disk_limit_server";
/** JetStream frees disk space in blocks of this size. A stream can exceed its limit by one, and a lower limit gains nothing. */
const BLOCK_BYTES = 8 * 1024 * 1024;
/** A limit is raised only if it also fits this share of the space, so that it does not oscillate. */
const RAISE_SHARE = 0.8;

/** Returns false once an operator has replaced the derived limit with another value. */
export function isLimitedByDisk({ metadata, max_bytes }: StreamConfig): boolean {
  return metadata?.[LIMIT_KEY] === String(max_bytes);
}

/**
 * Limits the streams that a server stores to half of the space available to them. If several servers store a stream,
 * the smallest disk decides. A limit other than the default is the operator's choice and is left alone.
 * @param defaults the name and default limit of each stream
 * @returns whether a limit changed
 */
export async function fitRetention(
  manager: JetStreamManager,
  defaults: readonly { readonly name: string; readonly retentionBytes: number }[],
  { server, freeBytes }: BrokerDisk,
  log: Log,
): Promise<boolean> {
  const streams = await Promise.all(
    defaults.map(async ({ name, retentionBytes }) => ({ ...await manager.streams.info(name), retentionBytes })),
  );
  const local = streams.filter((stream) => serversOf(stream, server).includes(server));
  const availableBytes = local.reduce((sum, { state }) => sum + state.bytes, freeBytes) / local.length;
  let hasChanged = false;
  for (const stream of local) {
    const { config, state, retentionBytes } = stream;
    const maxBytes = nextLimit(stream, retentionBytes, availableBytes, server);
    if (maxBytes === config.max_bytes) continue;
    const metadata = { ...config.metadata, [LIMIT_KEY]: String(maxBytes), [SERVER_KEY]: server };
    await manager.streams.update(config.name, { max_bytes: maxBytes, metadata })
      .catch(failTo(`update the stream ${config.name}`));
    const fields = { stream: config.name, maxBytes, previous: config.max_bytes, freeBytes };
    if (state.bytes > maxBytes) log.warn("disk space is low; dropped the oldest changes from the stream", fields);
    else log.info("adjusted stream retention to the free disk space", fields);
    hasChanged = true;
  }
  return hasChanged;
}

function nextLimit(stream: StreamInfo, defaultBytes: number, availableBytes: number, server: string): number {
  const { config } = stream;
  const current = config.max_bytes;
  // Resuming a paused stream restores its earlier metadata.
  const isPaused = buildResumeUpdate(config).metadata !== undefined;
  if (isPaused || current !== defaultBytes && !isLimitedByDisk(config)) return current;
  if (limitFor(availableBytes) < current) return limitFor(availableBytes);
  const limitedBy = config.metadata?.[SERVER_KEY] ?? server;
  if (limitedBy !== server && serversOf(stream, server).includes(limitedBy)) return current;
  return Math.max(current, Math.min(defaultBytes, limitFor(availableBytes * RAISE_SHARE)));
}

/** Rounds down to a power of two, which keeps updates rare. */
function limitFor(availableBytes: number): number {
  return 2 ** Math.floor(Math.log2(Math.max(BLOCK_BYTES, availableBytes / 2 - BLOCK_BYTES)));
}

/** Returns the servers that store a stream. Without a cluster, that is the local server. */
function serversOf({ cluster }: StreamInfo, localServer: string): (string | undefined)[] {
  if (cluster?.name === undefined) return [localServer];
  return [cluster.leader, ...(cluster.replicas ?? []).map(({ name }) => name)];
}
