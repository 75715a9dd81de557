/**
 * Keeps faults in the registry that must outlast a node's report. A refused node sends no report, and two copies of one
 * node overwrite each other's. See docs/internals/formats.md.
 */
import type { Registry } from "../core/broker_interface.ts";
import { unlessFailing } from "../core/errors.ts";
import type { Advice } from "../core/fault_codes.ts";
import { formatCommand } from "../core/format.ts";
import { RegistryKey } from "../core/registry_client.ts";
import { sha256Hex } from "../core/sha256.ts";
import type { Fault } from "../state/faults.ts";

const KEY_PREFIX = "faults.";
const ID_PREFIX = "fault-";
const ID_DIGITS = 12;
const ID_SYNTAX = new RegExp(`^${ID_PREFIX}[0-9a-f]{${ID_DIGITS}}$`);
/** A node's further faults are not recorded, because they must not displace the earlier ones. */
const MAX_RECORDS_PER_NODE = 10;
const MAX_TEXT_LENGTH = 1_000;

/** The faults that a node never lists for itself. The codes appear in JSON output and metrics, and must not change. */
export type RefusalCode = "duplicate_identity" | "node_refused";

export const REFUSAL_ADVICE: Readonly<Record<RefusalCode, Advice & { remedy(): string }>> = {
  duplicate_identity: {
    title: () => "Two machines have the identity of one node",
    consequence: "They cannot replicate at the same time, and some writes may be only on one of them.",
    remedy: () =>
      "Stop the copy, save its unpublished writes, and let it join again without its database and data " +
      "directory. Copy an image only before it has joined.",
  },
  node_refused: {
    title: () => "The cluster has refused a node",
    consequence: "That node does not replicate, so its writes stay on its machine.",
    remedy: () => "Correct the cause on that machine. The fault ends when Marmot joins the cluster there.",
  },
};

export interface RecordedFault extends Omit<Fault, "code"> {
  /** A newer version can record other codes. */
  readonly code: Fault["code"] | RefusalCode;
  /** The operand with which `marmot forget` clears the fault. */
  readonly id: string;
}

/** A fault from a node's report, or from the registry. */
export type ListedFault = RecordedFault | (Fault & { readonly id?: undefined });

/** @param token identifies the occurrence. A node can clear only the faults whose tokens it has. */
export function toFaultId(token: string): string {
  return ID_PREFIX + sha256Hex(token).slice(0, ID_DIGITS);
}

export function isFaultId(text: string): boolean {
  return ID_SYNTAX.test(text);
}

export function formatClearCommand({ id }: Pick<RecordedFault, "id">, dbPath: string): string {
  return `${formatCommand("forget", dbPath)} ${id}`;
}

function getKey(nodeId: string): RegistryKey<readonly RecordedFault[]> {
  return new RegistryKey(KEY_PREFIX + nodeId, (text) => parseRecords(nodeId, text), JSON.stringify);
}

/** An unreadable value becomes a fault itself, so that it neither hides one nor breaks every status poll. */
function parseRecords(nodeId: string, text = "[]"): readonly RecordedFault[] {
  const value: unknown = unlessFailing(() => JSON.parse(text));
  if (Array.isArray(value) && value.length <= MAX_RECORDS_PER_NODE && value.every(isRecord)) return value;
  return [{
    id: toFaultId(`unreadable ${nodeId}`),
    code: "degraded",
    severity: "error",
    cause: `the registry entry ${KEY_PREFIX}${nodeId}, which records this node's faults, is unreadable`,
    remedy: "Run `marmot status DATABASE` on that node.",
  }];
}

function isRecord(value: unknown): value is RecordedFault {
  const { id, code, severity, cause, remedy, since = "" } = Object(value) as Record<string, unknown>;
  const isText = (field: unknown) => typeof field === "string" && field.length <= MAX_TEXT_LENGTH;
  return [id, code, cause, remedy, since].every(isText) && isFaultId(String(id)) &&
    (severity === "error" || severity === "warning");
}

/** Records a fault of a node, unless it is recorded already. */
export async function recordFault(registry: Registry, nodeId: string, fault: RecordedFault): Promise<void> {
  const record = { ...fault, cause: fault.cause.slice(0, MAX_TEXT_LENGTH) };
  await getKey(nodeId).update(registry, (records) => {
    if (records.length >= MAX_RECORDS_PER_NODE || records.some(({ id }) => id === fault.id)) return undefined;
    return [...records, record];
  });
}

/** Clears the faults of a node that have these IDs, or all of them. */
export async function clearFaults(registry: Registry, nodeId: string, ids?: readonly string[]): Promise<void> {
  await getKey(nodeId).update(registry, (records) => {
    const kept = records.filter(({ id }) => ids !== undefined && !ids.includes(id));
    return kept.length === records.length ? undefined : kept;
  });
}

/** Returns the recorded faults by node ID, oldest first. The node need not be in the directory any more. */
export async function readRecordedFaults(registry: Registry): Promise<Map<string, readonly RecordedFault[]>> {
  const nodeIds = await registry.listKeys?.(KEY_PREFIX) ?? [];
  return new Map(await Promise.all(nodeIds.map(async (id) => [id, await getKey(id).get(registry)] as const)));
}

/** Returns the first fault of each code, errors first. A report is more recent than a record with the same code. */
export function mergeFaults(reported: readonly Fault[], recorded: readonly RecordedFault[] = []): ListedFault[] {
  const further = recorded.filter(({ code }, index) =>
    !reported.some((fault) => fault.code === code) && recorded.findIndex((fault) => fault.code === code) === index
  );
  return [...further, ...reported].sort((a, b) => Number(b.severity === "error") - Number(a.severity === "error"));
}
