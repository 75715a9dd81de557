/** Defines what the operations that the commands share with the library need from their caller. */
import { existsSync } from "node:fs";
import type { Broker } from "../core/broker_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { may } from "../core/roles.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { readMemberFile } from "../state/membership_file.ts";

export interface OperationContext {
  readonly dbPath: string;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  /** A command opens a connection for the action. The library uses that of its node. */
  withBroker<T>(action: (broker: Broker) => Promise<T>): Promise<T>;
}

/**
 * Rejects an operation before it changes anything, because the gateway would reject its requests.
 * @param operation completes "Cannot …"
 */
export function requireManager(dbPath: string, operation: string): void {
  // The operation itself explains a missing database, if it needs one.
  if (!existsSync(dbPath)) return;
  const member = readMemberFile(resolveDatabasePaths(dbPath).folder);
  if (member === undefined || may(member, "manage the cluster")) return;
  throw new MarmotError(
    `Cannot ${operation}: this node is a ${member.role}. Run it on a full member, such as the node at ` +
      `${member.addresses[0]}.`,
    EXIT.refused,
  );
}
