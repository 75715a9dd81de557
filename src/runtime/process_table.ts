/** Reads Linux's list of processes from /proc. */
import { readdirSync, readFileSync } from "node:fs";
import process from "node:process";
import { unlessFailing } from "../core/errors.ts";

/** The IDs are those of the PID namespace that mounted /proc, which may be an outer one. */
export interface ProcessEntry {
  readonly pid: number;
  readonly parent: number;
  readonly group: number;
  readonly session: number;
  /** Differs between two processes that had the same ID. */
  readonly identity: string;
  readonly isZombie: boolean;
}

/** Call it only if `readProcess("self")` has a result. */
export function listProcesses(): ProcessEntry[] {
  return readdirSync("/proc").flatMap((name) => /^\d+$/.test(name) ? readProcess(Number(name)) ?? [] : []);
}

/** Returns undefined if the process is gone or hidden, or the system has no /proc. */
export function readProcess(id: number | "self"): ProcessEntry | undefined {
  const stat = readProcessFile(id, "stat");
  if (!stat) return undefined;
  // The format is "12 (name) S …", and the name may contain anything; see proc_pid_stat(5).
  const fields = stat.slice(stat.lastIndexOf(")") + 2).split(" ");
  const { 0: state, 1: parent, 2: group, 3: session, 17: threads, 19: startTime } = fields;
  const pid = Number.parseInt(stat, 10);
  return {
    pid,
    parent: Number(parent),
    group: Number(group),
    session: Number(session),
    identity: `${pid} ${startTime}`,
    // The state is that of the first thread.
    isZombie: state === "Z" && Number(threads) <= 1,
  };
}

/** Converts the ID of a descendant from that in /proc to the one that this process uses in system calls. */
export function toLocalPid(pid: number): number {
  const readIds = (id: number | "self") =>
    /^NSpid:\t(.+)$/m.exec(readProcessFile(id, "status") ?? "")?.[1]?.split("\t") ?? [];
  return Number(readIds(pid)[readIds("self").length - 1] ?? pid);
}

function readProcessFile(id: number | "self", name: string): string | undefined {
  if (process.platform !== "linux") return undefined;
  // The runtimes have different errors for a process that exits during the read.
  return unlessFailing(() => readFileSync(`/proc/${id}/${name}`, "latin1"));
}
