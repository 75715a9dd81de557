/** Builds the report in which a node describes its version and status to the cluster. */
import { VERSION } from "../core/version.ts";
import { reportSchema, type SchemaReport } from "../schema/admin.ts";
import { SchemaDigestCache } from "../sqlite/copy/content_digest.ts";
import { readCursors } from "../sqlite/metadata/cursors.ts";
import { readDroppedTables } from "../sqlite/metadata/schema_history.ts";
import { formatNodeName, type NodePlace } from "../state/data_directory.ts";
import { readMemberFile } from "../state/membership_file.ts";
import { type Fault, listIncomplete } from "../state/faults.ts";
import {
  getReachedSequence,
  listStops,
  type NodeStatus,
  readStatusFile,
  readStatusInProcess,
} from "../state/status.ts";
import type { SiteLayout } from "../state/site_file.ts";
import { readVersionVector, type VersionVector } from "./version_vector.ts";
import type { Role } from "../core/roles.ts";
import { sum } from "../core/numbers.ts";
import { REPORTED_FEATURES } from "./features.ts";

/** Limits the size of a report. Changes to further tables stay parked on nodes that never had them. */
const MAX_DROPPED_TABLES = 100;
const MAX_FAULTS = 5;
const MAX_CAUSE_LENGTH = 500;
/** Every node notices these faults of the cluster. If devices reported them, a broken one would not stand out. */
export const SHARED_FAULTS = ["broker_offline", "single_broker", "backup_stale", "verification_unanswered"];
/** Caches the schema digest of each node in this process. */
const digests = new WeakMap<NodePlace, SchemaDigestCache>();

/** A node's status at the time of its last report, as stored in the registry. */
export interface NodeReport {
  readonly id: string;
  /** The node's public key, if it joined by invitation. */
  readonly key?: string | undefined;
  /** Absent for a full member. The gateway lets no reader or device report another. */
  readonly role?: Role | undefined;
  /** The host name and database path. */
  readonly name: string;
  /** For an auxiliary of a site, the node's ID in the main database. */
  readonly mainNode?: string | undefined;
  /** The server name of the node's embedded broker. */
  readonly server?: string | undefined;
  /** See `SiteLayout`. */
  readonly forgetAfterMs?: number | undefined;
  /** Present with --broker never. Since version 0.12. */
  readonly device?: true | undefined;
  readonly version: string;
  /** The cluster-wide features that the node's version supports. */
  readonly features?: readonly string[] | undefined;
  /** The time of the report by the node's clock, in ISO 8601 format. */
  readonly time: string;
  /** The same by the broker's clock. The node that reads the report adds it. */
  readonly lastContact?: string | undefined;
  /** The ID of the last poll that the node responded to, or null if the node has stopped. */
  readonly call: string | null;
  /** The last applied sequence of each shard. */
  readonly cursors: readonly number[];
  /** The cursors including the postponed acknowledgements, which change no row. Absent if there are none. */
  readonly reached?: readonly number[] | undefined;
  /** The cursors of a node that has the problem `no_donor`. */
  readonly stranded?: readonly number[] | undefined;
  /** Cursors that a power failure cannot take back. Absent after a slow or failed sync. Since version 0.12. */
  readonly durable?: readonly number[] | undefined;
  /** The version vector of each stopped shard, keyed by shard number. */
  readonly accepted?: Readonly<Record<string, VersionVector>> | undefined;
  /** The number of local changes that have not been replicated. */
  readonly pending: number;
  /** For the database of `--files`, the number of rows whose files are not on the disk yet. */
  readonly unwrittenFiles?: number | undefined;
  /** A digest that is equal on nodes whose replicated tables have the same schema. */
  readonly schema: string;
  /** How the node's schema relates to the cluster schema. */
  readonly agreed?: SchemaReport | undefined;
  /** The case-folded names of the tables that the node has dropped. */
  readonly dropped?: readonly string[] | undefined;
  /** The first fault of each code, worst first. Since version 0.12. */
  readonly faults?: readonly Fault[] | undefined;
  /** The reasons why the node, or one of its shards or tables, is not replicating. */
  readonly stops: readonly string[];
  /** The folded names of the tables that are parked or being repaired. Absent if there are none. */
  readonly incomplete?: readonly string[] | undefined;
  /** The reason why the node's proxy is rejecting its visitors, if it is. */
  readonly siteFailure?: string | undefined;
  /** Present if the node has a store. `failure` is the reason why it cannot write to it. */
  readonly backup?: { readonly failure: string | null } | undefined;
  /** When `verify --restore` last succeeded on the node. */
  readonly restored?: string | undefined;
}

export interface ReportSource {
  readonly place: NodePlace;
  readonly site?: SiteLayout;
  readonly server?: (() => string | undefined) | undefined;
  readonly hasStore?: boolean;
  status(): Pick<NodeStatus, "id" | "rows" | "parked"> & Partial<NodeStatus>;
}

/** Returns true if two reports agree in everything that does not change while a node runs. */
export function hasSameIdentity(one: NodeReport, other: NodeReport): boolean {
  const identify = ({ id, key, name, server, version, features, forgetAfterMs, device, backup }: NodeReport) =>
    JSON.stringify([id, key, name, server, version, features, forgetAfterMs, device, backup !== undefined]);
  return identify(one) === identify(other);
}

export function buildReport(
  { place, site, server, hasStore, status }: ReportSource,
  pollId: string | null,
): NodeReport {
  const current = status();
  const digest = digests.get(place) ?? new SchemaDigestCache();
  digests.set(place, digest);
  const [{ pending, shards, parked, unrepaired, stops, faults = [], files, restored }, details] = readStatusInProcess(
    place.dbPath,
    current,
    (db, shards) => ({
      accepted: Object.fromEntries(
        shards.flatMap(({ stopped }, shard) => stopped === null ? [] : [[shard, readVersionVector(db, shard)]]),
      ),
      ...current.problems?.some(({ code }) => code === "no_donor") && { stranded: readCursors(db) },
      schema: digest.read(db),
      agreed: reportSchema(db),
      dropped: readDroppedTables(db, MAX_DROPPED_TABLES),
    }),
  );
  if (details === undefined) {
    throw new Error(
      "Cannot report node status: Marmot's tables are missing from the database. " +
        "Run `marmot status` on this node to see whether it is recovering.",
    );
  }
  const incomplete = listIncomplete({ parked, unrepaired }).map(({ table }) => table);
  const member = readMemberFile(place.folder);
  const findCause = (wanted: Fault["code"]) => faults.find(({ code }) => code === wanted)?.cause;
  return {
    id: current.id,
    key: member?.key,
    ...member?.role && { role: member.role },
    name: formatNodeName(place.dbPath),
    ...site?.named && { mainNode: readStatusFile({ ...place, folder: `${site.main}-marmot` })?.id },
    server: server?.(),
    ...site?.forgetAfterMs !== undefined && { forgetAfterMs: site.forgetAfterMs },
    ...current.mayBeOffline !== undefined && { device: true },
    version: VERSION,
    features: REPORTED_FEATURES,
    time: new Date().toISOString(),
    call: pollId,
    cursors: shards.map(({ cursor }) => cursor),
    ...current.shards?.some(({ postponed }) => postponed) &&
      { reached: current.shards.map(getReachedSequence) },
    pending: sum(pending.map(({ entries }) => entries)),
    ...files && { unwrittenFiles: files.unwritten },
    ...details,
    ...incomplete.length > 0 && { incomplete },
    faults: selectReported(faults, current),
    stops: listStops({ stops, shards, ...current, parked }),
    siteFailure: pollId === null ? undefined : findCause("site_failing"),
    ...hasStore && { backup: { failure: findCause("backup_failing") ?? null } },
    ...restored !== undefined && { restored },
  };
}

export function selectReported(faults: readonly Fault[], { mayBeOffline }: Partial<NodeStatus>): Fault[] {
  return faults.filter(({ code }, index) => code !== faults[index - 1]?.code)
    .filter(({ code }) => mayBeOffline === undefined || !SHARED_FAULTS.includes(code))
    .slice(0, MAX_FAULTS).map((fault) => ({ ...fault, cause: fault.cause.slice(0, MAX_CAUSE_LENGTH) }));
}
