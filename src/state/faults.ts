/** Derives the one list of what is wrong with a node, which its status, its report, its check and the doctor show. */
import { isBrokerOutage, listOutageProblems, type Problem } from "../core/problems.ts";
import { findSiteFailure } from "../core/proxy_report.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { judgeBackup, readBackupFile } from "./backup_file.ts";
import type { NodePlace } from "./data_directory.ts";
import { type Advice, FAULT_ADVICE, FAULT_ERRORS, type FaultCode } from "../core/fault_codes.ts";
import { findFullDisk } from "./full_disk.ts";
import { readProxyReport } from "./proxy_report_file.ts";
import { completeMessage, writeRemedy } from "./remedies.ts";
import { listSetAside } from "./set_aside.ts";
import { readSite } from "./site_file.ts";
import { readVerifyFile } from "./verify_report.ts";

/** No field may contain a running age, because a changed list is sent over links that can be metered. */
export interface Fault {
  readonly code: FaultCode;
  readonly severity: "error" | "warning";
  readonly cause: string;
  readonly remedy: string;
  /** Defaults to the node. */
  readonly subject?: "node" | "broker" | "shard" | "table" | "site";
  readonly name?: string | null;
  readonly since?: string | undefined;
}

/** The part of a status from which faults follow. */
interface FaultSource {
  /** Absent if the node does not run. Only its disk and its tables can then have faults. */
  readonly problems?: readonly Problem[] | undefined;
  readonly mayBeOffline?: boolean | undefined;
  readonly parked: readonly { readonly table: string; readonly reason: string }[];
  readonly unrepaired?: readonly string[] | undefined;
  readonly hasLocalSchema?: boolean | undefined;
}

type Detected = Omit<Fault, "severity" | "remedy"> & { readonly remedy?: Advice["remedy"] | undefined };

const CODES = Object.keys(FAULT_ADVICE) as FaultCode[];
const UNREPAIRED_REASON = "its rows were written without triggers, and have not been compared with another node yet";

/** Lists the faults, worst first. A node passes its status from memory, because a full disk freezes status.json. */
export function listFaults(place: NodePlace, source: FaultSource): Fault[] {
  const { problems, mayBeOffline } = source;
  const found: Detected[] = [];
  const add = (code: FaultCode, cause: string | undefined, details?: Partial<Detected>) => {
    if (cause !== undefined) found.push({ code, cause, ...details });
  };
  const covered = new Set(mayBeOffline ? listOutageProblems(problems ?? []) : []);
  add("disk_full", findFullDisk(place));
  for (const { table, reason } of listIncomplete(source)) {
    const problem = problems?.find(({ name, stands }) => stands && name !== null && fold(name) === fold(table));
    if (problem !== undefined) covered.add(problem);
    const name = problem?.name ?? table;
    const remedy = chooseTableRemedy(source, table, problem);
    add("incomplete_tables", problem?.reason ?? reason, { subject: "table", name, since: problem?.since, remedy });
  }
  if (problems !== undefined) {
    for (const problem of [...problems, ...listSetAside(place.folder)]) {
      const { subject, name, reason, since } = problem;
      if (!covered.has(problem)) add(classify(problem), reason, { subject, name, since });
    }
    add("site_failing", findSiteFailure(readProxyReport(place)), { subject: "site" });
    const backup = judgeBackup(readBackupFile(place), problems);
    if (backup !== undefined && backup.code !== "no_backup") add(backup.code, backup.cause);
    for (const name of readVerifyFile(place).last?.unanswered ?? []) {
      add("verification_unanswered", `${name} was running, but did not answer the last verification`);
    }
  }
  return found.sort((a, b) => CODES.indexOf(a.code) - CODES.indexOf(b.code)).map((one) => advise(one, place));
}

function advise({ remedy, ...fault }: Detected, place: NodePlace): Fault {
  // A site's databases share their broker, so they all report its faults in the same words.
  const dbPath = fault.subject === "broker" ? readSite(place.dbPath).main : place.dbPath;
  return {
    ...fault,
    cause: completeMessage(fault.cause, { dbPath }),
    severity: fault.code in FAULT_ERRORS ? "error" : "warning",
    remedy: writeRemedy(remedy ?? FAULT_ADVICE[fault.code].remedy, dbPath),
  };
}

/** Returns undefined if the general remedy applies. */
function chooseTableRemedy(source: FaultSource, table: string, problem: Problem | undefined): Detected["remedy"] {
  if (source.problems === undefined) {
    return (command) =>
      `Start Marmot, which tries again. If the fault remains, this shows its remedy: ${command("status")}`;
  }
  if (!source.parked.some((parked) => parked.table === table)) {
    return (command) => `Keep another node running until the rows are compared. To list the nodes: ${command("nodes")}`;
  }
  if (problem?.code !== "missing_table" && problem?.code !== "schema_mismatch") return undefined;
  if (source.hasLocalSchema) {
    return (command) =>
      `Run the same migration on every node. Then, to replicate future schema changes, run: ${
        command("schema")
      } replicated`;
  }
  return (command) =>
    "Wait if a migration is running. Otherwise, run this on the node that has the right schema and rows: " +
    `${command("schema")} --decide`;
}

function classify(problem: Problem): FaultCode {
  if (isBrokerOutage(problem)) return "broker_offline";
  return CODES.find((code) => code === problem.code) ?? (problem.stands ? "replication_blocked" : "degraded");
}

/** Lists the tables that lack other nodes' changes, or have changes that the change log does not show. */
export function listIncomplete({ parked, unrepaired = [] }: FaultSource): FaultSource["parked"] {
  return [...parked, ...unrepaired.map((table) => ({ table, reason: UNREPAIRED_REASON }))];
}

export function formatFault({ subject = "node", name, cause }: Pick<Fault, "subject" | "name" | "cause">): string {
  return `${subject}${name ? ` ${name}` : ""}: ${cause}`;
}
