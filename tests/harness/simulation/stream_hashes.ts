/** Checks that a node's stored running hash is that of the messages before its cursor, whatever the node went through. */
import { Buffer } from "node:buffer";
import type { ClusterBroker } from "./cluster_broker.ts";
import { Violation } from "./violation.ts";

/** Returns a JSON array for each shard whose hash belongs to its cursor. */
export const STORED_HASHES_SQL = `SELECT json_array(c.shard, cursor, digest, time, epoch, nonce)
  FROM __marmot__cursors c JOIN __marmot__origins o ON o.shard = -100 - c.shard AND number = cursor`;

export function checkStoredHashes(broker: ClusterBroker, node: string, rows: readonly unknown[]): void {
  for (const [shard, sequence, digest, time, since, hash] of rows.map((row) => JSON.parse(String(row)))) {
    let sum = 0n;
    let message = broker.streams[shard]!.at({ sequence, digest, time });
    for (; message !== undefined && message.sequence > since; message = message.previous) {
      sum += BigInt(Buffer.from(message.data).readUInt32LE(1)) * BigInt(2 * message.sequence + 1);
    }
    if (BigInt.asUintN(32, sum) !== BigInt(hash)) {
      throw new Violation(`wrong running hash: ${node} has ${hash} for the messages from ${since + 1} to ${sequence}`);
    }
  }
}
