/**
 * Finds and signals the processes that a command has started. On Linux, these are its descendants and all members of
 * their sessions, except for Marmot's own session. On Windows, they are the descendants whose parents still run, and
 * elsewhere its process group.
 */
import { spawnSync } from "node:child_process";
import { join } from "node:path";
import process from "node:process";
import { listProcesses, type ProcessEntry, readProcess } from "./process_table.ts";
import { recoverWorkingDirectory } from "./working_directory.ts";

const TASKKILL_TIMEOUT_MS = 2_000;

/**
 * Kills the tree of the target "$1" with shell builtins, for when Marmot is gone. It first suspends each process, so
 * that none starts or orphans another one during the search.
 */
export const KILL_TREE_SCRIPT = `target=$1 root=\${1#-} found=" "
parse() { read -r stat <"$1" && set -- \${stat##*) } && pid=\${stat%% *} parent=$2 session=$4; }
kill -s STOP -- "$target"
sessions=" $root " searched=
parse /proc/self/stat && [ "$pid" = $$ ] && while [ "$searched" != "$found" ]; do
  searched=$found
  for file in /proc/[0-9]*/stat; do
    parse "$file" || continue
    case $found in *" $pid "*) continue; esac
    case " $root$found" in *" $parent "*) ;; *) case $sessions in *" $session "*) ;; *) continue; esac; esac
    kill -s STOP "$pid"
    found="$found$pid "
    [ "$session" = "$pid" ] && sessions="$sessions$pid "
  done
done
kill -s KILL -- "$target" $found`;

export class ProcessTree {
  /** Undefined if /proc is missing or belongs to another PID namespace. */
  private members: readonly ProcessEntry[] | undefined;
  private readonly self = readProcess("self");

  /** @param target the ID of a child process, negated if that leads a session */
  constructor(private readonly target: number) {
    const root = this.self?.pid === process.pid ? readProcess(Math.abs(target)) : undefined;
    this.members = root && [root];
  }

  /** Notes the current members, which then remain members when their parents exit. */
  refresh(): void {
    if (this.members === undefined) return;
    const known = new Set(this.members.map(({ identity }) => identity));
    const all = listProcesses();
    const found = new Set(all.filter(({ identity, session }) => known.has(identity) || session === -this.target));
    for (const { pid, session } of found) {
      const isSeparate = session !== this.self!.session;
      for (const other of all) if (other.parent === pid || (isSeparate && other.session === session)) found.add(other);
    }
    this.members = [...found].filter(({ isZombie }) => !isZombie);
  }

  /** Sends the signal to each member once. Returns false if none is left that Marmot may signal. */
  signal(signal: NodeJS.Signals | 0): boolean {
    this.refresh();
    // Signaling a group also reaches the processes that have started since the search.
    const targets = this.members?.map(({ pid, group, session }) => session === this.self!.session ? pid : -group);
    return [...new Set(targets ?? [this.target])].map((target) => signalCommand(target, signal)).includes(true);
  }
}

/**
 * Like `sendSignal`, for the process of a user's command. On Windows, a signal ends the process at once, so a shell or
 * `npm start` could not pass it on. There, it ends the descendants too.
 */
export function signalCommand(target: number, signal: NodeJS.Signals | 0): boolean {
  if (process.platform !== "win32" || signal === 0 || signal === "SIGHUP") return sendSignal(target, signal);
  recoverWorkingDirectory();
  // Windows would look for a bare name in the working directory first.
  const taskkill = join(process.env.SystemRoot ?? "C:\\Windows", "System32", "taskkill.exe");
  const options = { stdio: "ignore", windowsHide: true, timeout: TASKKILL_TIMEOUT_MS } as const;
  return spawnSync(taskkill, ["/f", "/t", "/pid", String(target)], options).status === 0 || sendSignal(target, signal);
}

/** Returns false if the process, or the group with the negated ID, is gone or may not be signaled. */
export function sendSignal(target: number, signal: NodeJS.Signals | 0): boolean {
  try {
    process.kill(target, signal);
    return true;
  } catch {
    return false;
  }
}
