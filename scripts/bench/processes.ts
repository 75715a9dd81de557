/** Reads the CPU time and memory usage of processes, and the machine's total CPU time, from /proc. */
import { readdir, readFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { errorCode } from "../../src/core/errors.ts";

/** USER_HZ, the unit of /proc/PID/stat and /proc/stat. It is 100 on every Linux that Deno and Bun support. */
const TICKS_PER_SECOND = 100;
const NS_PER_SECOND = 1e9;
const MS_PER_SECOND = 1_000;
const KB_PER_MB = 1024;
/** Field indexes in /proc/PID/stat, counted after the process name because the name may contain spaces. */
const UTIME = 11;
const STIME = 12;
const CUTIME = 13;
const CSTIME = 14;
/** The indexes of the idle and iowait fields in the first line of /proc/stat. */
const IDLE_FIELDS = [3, 4];
/** Excludes the guest fields, which are already included in user and nice. */
const COUNTED_FIELDS = 8;

/** Returns the user and system CPU time of a process, including exited threads. The resolution is 10 ms. */
export function readCpuSeconds(pid: number): Promise<number> {
  return readStatSeconds(pid, UTIME, STIME);
}

/** Returns the user and system CPU time of the children of a process that have exited. */
export function readChildCpuSeconds(pid: number): Promise<number> {
  return readStatSeconds(pid, CUTIME, CSTIME);
}

async function readStatSeconds(pid: number, userField: number, systemField: number): Promise<number> {
  const stat = await readFile(`/proc/${pid}/stat`, "utf8");
  const fields = stat.slice(stat.lastIndexOf(")") + 2).split(" ");
  return (Number(fields[userField]) + Number(fields[systemField])) / TICKS_PER_SECOND;
}

/** Returns the CPU seconds of each live thread by thread ID, with the nanosecond resolution that idle nodes need. */
export async function readThreadCpuSeconds(pid: number): Promise<ReadonlyMap<string, number>> {
  const tasks = await readdir(`/proc/${pid}/task`);
  return new Map(
    await Promise.all(tasks.map(async (task): Promise<[string, number]> => {
      const text = await readFile(`/proc/${pid}/task/${task}/schedstat`, "utf8").catch(() => "0");
      return [task, Number(text.split(" ")[0]) / NS_PER_SECOND];
    })),
  );
}

/** Returns the CPU time used between two samples, excluding threads that exited in between. */
export function diffCpuSeconds(before: ReadonlyMap<string, number>, after: ReadonlyMap<string, number>): number {
  return [...after].reduce((sum, [task, seconds]) => sum + seconds - (before.get(task) ?? 0), 0);
}

/** Starts measuring. The returned function returns the CPU seconds that the processes have used since. */
export async function startCpuMeter(pids: readonly number[]): Promise<() => Promise<number>> {
  const sample = async () =>
    new Map((await Promise.all(pids.map(readThreadCpuSeconds))).flatMap((tasks) => [...tasks]));
  const before = await sample();
  return async () => diffCpuSeconds(before, await sample());
}

/** Waits for `ms` and returns the average number of cores that the processes used meanwhile. */
export async function measureCoreShare(pids: readonly number[], ms: number): Promise<number> {
  const [stopMeter, start] = [await startCpuMeter(pids), performance.now()];
  await sleep(ms);
  return await stopMeter() * MS_PER_SECOND / (performance.now() - start);
}

/** Returns the IDs of a process and its descendants, parents first. */
export async function listProcessTree(pid: number): Promise<number[]> {
  const threads = await readdir(`/proc/${pid}/task`);
  const lists = await Promise.all(threads.map((thread) => readFile(`/proc/${pid}/task/${thread}/children`, "utf8")));
  const children = lists.join(" ").split(" ").filter((text) => text !== "").map(Number);
  return [pid, ...(await Promise.all(children.map(listProcessTree))).flat()];
}

export async function readProcessName(pid: number): Promise<string> {
  return (await readFile(`/proc/${pid}/comm`, "utf8")).trim();
}

/** Returns an empty name for a thread that has ended. */
export async function readThreadName(pid: number, thread: string): Promise<string> {
  try {
    return (await readFile(`/proc/${pid}/task/${thread}/comm`, "utf8")).trim();
  } catch (error) {
    if (errorCode(error) === "ENOENT" || errorCode(error) === "ESRCH") return "";
    throw error;
  }
}

export interface MemoryUsage {
  /** The current resident set size in MB. */
  readonly resident: number;
  /** The peak resident set size in MB. */
  readonly peak: number;
  /** The part of `resident` that Linux cannot evict without swap. */
  readonly anonymous: number;
}

export async function readMemoryUsage(pid: number): Promise<MemoryUsage> {
  const status = await readFile(`/proc/${pid}/status`, "utf8");
  const megabytes = (name: string) => Number(new RegExp(`^${name}:\\s+(\\d+) kB`, "m").exec(status)?.[1]) / KB_PER_MB;
  return { resident: megabytes("VmRSS"), peak: megabytes("VmHWM"), anonymous: megabytes("RssAnon") };
}

/** Returns the CPU time used by all processes and the kernel since boot. */
export async function readMachineCpuSeconds(): Promise<number> {
  const [line = ""] = (await readFile("/proc/stat", "utf8")).split("\n");
  const fields = line.split(/\s+/).slice(1, 1 + COUNTED_FIELDS).map(Number);
  const busy = fields.filter((_, index) => !IDLE_FIELDS.includes(index));
  return busy.reduce((sum, ticks) => sum + ticks, 0) / TICKS_PER_SECOND;
}
