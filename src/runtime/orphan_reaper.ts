/** Removes the zombies that a container's first process inherits. The runtimes wait only for their own children. */
import { setInterval } from "node:timers";
import { loadCLibrary } from "./libc.ts";
import { listProcesses, readProcess, toLocalPid } from "./process_table.ts";

const SWEEP_INTERVAL_MS = 1_000;
const MAX_SWEEP_DELAY_MS = 100;
const WNOHANG = 1;

/**
 * Reaps orphans until the process exits. Waiting for one of the runtime's own children would take away its exit code,
 * so a zombie counts as an orphan only after the runtime has ignored it from one sweep to the next.
 */
export function startOrphanReaper(): void {
  const [libc, self] = [loadCLibrary(), readProcess("self")];
  if (libc === undefined || self === undefined) return;
  let seen = new Set<string>();
  let sweptAt = performance.now();
  setInterval(() => {
    const wasBlocked = performance.now() - sweptAt > SWEEP_INTERVAL_MS + MAX_SWEEP_DELAY_MS;
    const zombies = listProcesses().filter(({ parent, isZombie }) => isZombie && parent === self.pid);
    for (const { pid, identity } of zombies) {
      if (!wasBlocked && seen.has(identity)) libc.waitpid(toLocalPid(pid), null, WNOHANG);
    }
    seen = new Set(zombies.map(({ identity }) => identity));
    sweptAt = performance.now();
  }, SWEEP_INTERVAL_MS).unref();
}
