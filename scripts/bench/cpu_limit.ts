/** Limits a process tree to a share of one core with a Linux control group, so that it stands for a small machine. */
import { existsSync, mkdirSync, readFileSync, rmdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { errorMessage } from "../../src/core/errors.ts";
import { listProcessTree } from "./processes.ts";

const VERSION_1_ROOT = "/sys/fs/cgroup/cpu";
const VERSION_2_ROOT = "/sys/fs/cgroup";
/** A group pauses for the rest of a period once it has used its share. Short pauses resemble a slower processor. */
const PERIOD_US = 20_000;

/** Applies the limit until the result is disposed. The processes must be in this process's control group. */
export async function limitCpu(pid: number, share: number): Promise<Disposable> {
  const isVersion1 = existsSync(join(VERSION_1_ROOT, "cpu.cfs_quota_us"));
  const root = isVersion1 ? VERSION_1_ROOT : VERSION_2_ROOT;
  const ownLine = isVersion1 ? /^\d+:[^:]*\bcpu\b[^:]*:(.*)$/m : /^0::(.*)$/m;
  const original = join(root, ownLine.exec(readFileSync("/proc/self/cgroup", "utf8"))?.[1] ?? "");
  // In version 2, a group that has processes cannot limit its children.
  const group = join(isVersion1 ? original : root, `marmot-bench-${pid}`);
  const quota = Math.round(share * PERIOD_US);
  const settings = isVersion1
    ? { "cpu.cfs_period_us": PERIOD_US, "cpu.cfs_quota_us": quota }
    : { "cpu.max": `${quota} ${PERIOD_US}` };
  using cleanup = new DisposableStack();
  try {
    mkdirSync(group);
    cleanup.defer(() => {
      moveProcesses(readFileSync(join(group, "cgroup.procs"), "utf8").match(/\d+/g) ?? [], original);
      rmdirSync(group);
    });
    for (const [name, value] of Object.entries(settings)) writeFileSync(join(group, name), String(value));
    moveProcesses((await listProcessTree(pid)).map(String), group);
  } catch (cause) {
    throw new Error(`Cannot limit CPU time: ${errorMessage(cause)}. Run as root, outside a container.`, { cause });
  }
  return cleanup.move();
}

function moveProcesses(pids: readonly string[], group: string): void {
  for (const pid of pids) writeFileSync(join(group, "cgroup.procs"), pid);
}
