/** Calls the named function of control_signals.ts, sends itself SIGUSR1, and prints whether the debugger is open. */
import inspector from "node:inspector";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { ignoreControlSignals, onControlSignal } from "../../../src/cli/supervisor/control_signals.ts";

if (process.argv[2] === "onControlSignal") onControlSignal(() => {});
else ignoreControlSignals();
// Deno begins to handle the signal half a second after its start.
await sleep(1_000);
process.kill(process.pid, "SIGUSR1");
await sleep(500);
// If this process has been paused, the timer that closes the debugger has only just started.
await sleep(500);
console.log(inspector.url() === undefined ? "closed" : "open");
